//! Macros for the `Display` and `Debug` implementations of identifiers.

/// Implements `Display` for a tuple struct by formatting its first field.
#[macro_export]
macro_rules! display_newtype {
    ($name:ty, $format:literal) => {
        impl ::std::fmt::Display for $name {
            fn fmt(&self, f: &mut ::std::fmt::Formatter<'_>) -> ::std::fmt::Result {
                write!(f, $format, self.0)
            }
        }
    };
}

/// Implements `Debug` with the output of `Display`, which keeps traces short.
#[macro_export]
macro_rules! debug_as_display {
    ($name:ty) => {
        impl ::std::fmt::Debug for $name {
            fn fmt(&self, f: &mut ::std::fmt::Formatter<'_>) -> ::std::fmt::Result {
                ::std::fmt::Display::fmt(self, f)
            }
        }
    };
}
