//! Builder-style setters for option structs that may gain fields later.

/// Adds a setter for each field. The setter consumes the options, and returns them with that field
/// changed.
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
