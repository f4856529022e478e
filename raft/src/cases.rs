//! A macro for table-driven tests in which every row is a separate, named test.

/// Expands `cases! { check { name: (arguments); ... } }` into one test per row. The test is called
/// `check::name`, and it calls the function `check` with the row's arguments.
///
/// The macro is exported only so that this crate's integration tests can use it too.
#[doc(hidden)]
#[macro_export]
macro_rules! cases {
    ($check:ident { $($name:ident: ($($argument:expr),* $(,)?);)* }) => {
        mod $check {
            #[allow(unused_imports, reason = "rows that contain only literals use no imports")]
            use super::*;
            $(
                #[test]
                fn $name() {
                    super::$check($($argument),*);
                }
            )*
        }
    };
}
