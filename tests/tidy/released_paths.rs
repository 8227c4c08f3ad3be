//! Names the public Rust paths of all releases, so that this test binary fails to compile if one of them disappears.
//!
//! `docs/compatibility.md` says how to add a release.

#![cfg(feature = "server")]
#![allow(deprecated, unused_imports, reason = "the paths only have to resolve")]

/// Imports the items of a module, or the variants of an enum.
macro_rules! items {
    ($($parent:ident)::+ : $($name:ident)*) => {
        const _: () = {
            use $($parent)::+::{$($name),*};
        };
    };
}

/// Names the functions and constants of a type, and then its fields.
macro_rules! members {
    ($parent:ty : $($name:ident)* $(.$field:ident)*) => {
        const _: fn(&$parent) = |_value| {
            $(let _ = <$parent>::$name;)*
            $(let _ = &_value.$field;)*
        };
    };
}

include!("../releases/interface/9021821.paths");
include!("../releases/interface/967fb615.paths");
include!("../releases/interface/21ca797e.paths");
include!("../releases/interface/18740b0c.paths");
