//! Uses the frozen types and functions of all releases, so that this test binary fails to compile if one of them gains
//! a field or a variant, loses a trait, or changes its signature.
//!
//! Such an error would also occur in users' programs. Undo the change, and add a type or a method instead
//! (`docs/compatibility.md`).

#![cfg(feature = "server")]
#![allow(dead_code, deprecated, reason = "the code only has to compile")]
#![allow(
    unused_parens,
    irrefutable_let_patterns,
    clippy::all,
    clippy::pedantic,
    reason = "generated"
)]

use std::marker::PhantomData;

/// Returns the type of a value in a form that doesn't coerce to another.
fn type_of<T>(_: &T) -> PhantomData<T> {
    PhantomData
}

/// Matches a struct or an enum without `..` and without a `_` arm, and checks the types of its fields.
///
/// rustc reports a new field as "pattern requires `..` due to inaccessible fields".
macro_rules! exhaustive {
    ($parent:ty : $($($case:ident)::+ { $($field:tt : $type:ty),* }),+) => {
        const _: fn(&$parent) = |value| match value {
            $($($case)::+ { $($field: _),* } => {})+
        };
        $(fields!($parent: $($case)::+ { $($field: $type),* });)+
    };
}

/// Checks the types of some fields of a struct or a variant.
macro_rules! fields {
    ($parent:ty : $case:path { $($field:tt : $type:ty),* }) => {
        $(const _: fn(&$parent) = |value| {
            if let $case { $field: field, .. } = value {
                let actual = type_of(field);
                let _: PhantomData<$type> = actual;
            }
        };)*
    };
}

/// Checks that a type implements traits.
macro_rules! implements {
    ($type:ty : $($bounds:tt)+) => {
        const _: () = {
            fn check<T: $($bounds)+>() {}
            let _ = check::<$type>;
        };
    };
}

/// Defines a caller of a released function in its own scope.
macro_rules! signature {
    ($caller:item) => {
        const _: () = { $caller };
    };
}

include!("../releases/interface/21ca797e.frozen");
include!("../releases/interface/18740b0c.frozen");
