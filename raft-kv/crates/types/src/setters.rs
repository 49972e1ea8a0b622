//! Setters for options to which more fields may be added.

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
