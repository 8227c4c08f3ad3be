//! The author of a write.

use super::TokenName;

/// The caller that made a write. The default stands for a caller without a token, or for the cluster itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Author {
    pub token: Option<TokenName>,
    /// The token for which the caller says that it acts, as an agent does.
    pub on_behalf_of: Option<TokenName>,
}

impl Author {
    pub const NONE: &Self = &Self {
        token: None,
        on_behalf_of: None,
    };
}
