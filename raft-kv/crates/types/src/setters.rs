//! Expressions for options and reports to which more fields may be added.

/// Adds a method for each field. It returns the options with the field changed.
#[macro_export]
macro_rules! setters {
    ($name:ident { $($field:ident: $value:ty),* $(,)? }) => {
        impl $name {$(
            #[doc = concat!("Sets the field `", stringify!($field), "`.")]
            #[must_use]
            pub fn $field(mut self, $field: $value) -> Self {
                self.$field = $field.into();
                self
            }
        )*}
    };
}

/// A struct expression for a `non_exhaustive` type of another crate. Other fields have their
/// default, unless a base is given.
#[macro_export]
macro_rules! report {
    (@value $field:ident) => { $field };
    (@value $field:ident $value:expr) => { $value };
    ($name:path { $($field:ident $(: $value:expr)?,)+ ..$base:expr }) => {{
        let mut report: $name = $base;
        $(report.$field = $crate::report!(@value $field $($value)?);)+
        report
    }};
    ($name:path { $($field:ident $(: $value:expr)?),+ $(,)? }) => {
        $crate::report!($name { $($field $(: $value)?,)+ ..Default::default() })
    };
}
