//! The string type of records.

/// A compact string for record fields. Strings of up to 15 bytes, the common case, are stored inline. Clones of longer
/// strings share one allocation.
pub type Text = ecow::EcoString;
