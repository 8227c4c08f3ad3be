//! The macro with which Roster's crates keep the names of earlier releases.

/// Defines deprecated aliases, each written as `old = new`. One invocation lists types, constants, functions or
/// methods. A method spells out its receiver, as in `self: &Self`.
///
/// Enums, tuple structs and traits need `pub use` instead, which can't be deprecated: a type alias doesn't allow
/// `use Alias::Variant` or `Alias(value)`.
#[doc(hidden)]
#[macro_export]
macro_rules! renamed {
    ($(type $old:ident = $new:ty;)+) => {$(
        #[doc(hidden)]
        #[deprecated = concat!("use `", stringify!($new), "`")]
        pub type $old = $new;
    )+};
    ($(const $old:ident: $type:ty = $new:expr;)+) => {$(
        #[doc(hidden)]
        #[deprecated = concat!("use `", stringify!($new), "`")]
        #[allow(non_upper_case_globals, reason = "a constant can stand in for a unit variant")]
        pub const $old: $type = $new;
    )+};
    ($(fn $old:ident($($argument:ident: $type:ty),*) $(-> $output:ty)? = $new:path;)+) => {$(
        #[doc(hidden)]
        #[deprecated = concat!("use `", stringify!($new), "`")]
        pub fn $old($($argument: $type),*) $(-> $output)? {
            $new($($argument),*)
        }
    )+};
    ($(async fn $old:ident($($argument:ident: $type:ty),*) $(-> $output:ty)? = $new:path;)+) => {$(
        #[doc(hidden)]
        #[deprecated = concat!("use `", stringify!($new), "`")]
        pub async fn $old($($argument: $type),*) $(-> $output)? {
            $new($($argument),*).await
        }
    )+};
}
