//! The macros that declare sections and keywords.

/// Declares a struct whose fields are configuration keys. See the [crate]'s example.
///
/// - Without `= default`, a field has the default of its type.
/// - `field using(a, b)` makes the fields `a` and `b` available to the field's kind.
/// - `then function;` after the struct calls `function(&mut Self, &Item)` once the keys are read, to check their
///   combination.
#[macro_export]
macro_rules! settings {
    (
        $(#[$attribute:meta])*
        $visibility:vis struct $name:ident $(: $($derived:ident),+)? {$(
            $(#[doc = $help:literal])+
            $(#[serde $serde:tt])?
            $field_visibility:vis $field:ident $(as $key:literal)? $(using($($used:ident),+))?: $type:ty
                $(= $default:expr)? => $kind:expr $(, $option:ident $(($argument:expr))?)*;
        )+}
        $(then $then:expr;)?
    ) => {
        $(#[$attribute])*
        $visibility struct $name {
            $($(#[doc = $help])+ $(#[serde $serde])? $field_visibility $field: $type,)+
        }

        const _: () = {
            struct Keys {
                $($field: $crate::Key,)+
            }

            static KEYS: Keys = Keys {$(
                $field: $crate::Key::new(
                    $crate::settings!(@first $($key,)? stringify!($field)),
                    concat!($($help, "\n"),+),
                )$(.$option($($argument)?))*,
            )+};

            impl $crate::Settings for $name {
                fn initial() -> Self {
                    Self { $($field: $crate::settings!(@first $($default,)? Default::default()),)+ }
                }

                fn read_keys(&mut self, mapping: &$crate::Mapping<'_>) {
                    for is_early in [true, false] {
                        $(if KEYS.$field.is_early == is_early {
                            $($(let $used = &self.$used;)+)?
                            mapping.read(&KEYS.$field, &$kind, &mut self.$field);
                        })+
                    }
                    $($then(self, &mapping.item);)?
                }

                fn write_keys(&self) -> Vec<(&'static $crate::Key, $crate::Written)> {
                    let mut keys = Vec::new();
                    $({
                        $($(let $used = &self.$used;)+)?
                        $crate::Written::add(&mut keys, &KEYS.$field, &$kind, &self.$field);
                    })+
                    keys
                }

                fn describe_keys(&self) -> Vec<$crate::Described> {
                    let mut keys = Vec::new();
                    $({
                        $($(let $used = &self.$used;)+)?
                        $crate::Described::add(&mut keys, &KEYS.$field, &$kind, &self.$field);
                    })+
                    keys
                }

                fn reload_keys(&mut self, new: &Self) {
                    $({
                        $($(let $used = &self.$used;)+)?
                        $crate::Kind::<$type>::reload(&$kind, &mut self.$field, &new.$field, KEYS.$field.is_live);
                    })+
                }
            }
        };

        $($($crate::settings!(@$derived $name);)+)?
    };
    (@first $first:expr $(, $other:expr)?) => { $first };
    (@Default $name:ident) => {
        impl Default for $name {
            fn default() -> Self {
                $crate::Settings::initial()
            }
        }
    };
    (@Serialize $name:ident) => {
        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serde::Serialize::serialize(&$crate::Written::of(self), serializer)
            }
        }
    };
}

/// Declares an enum of keywords, whose kind is its constant `WORDS`.
#[macro_export]
macro_rules! words {
    (
        $(#[$attribute:meta])*
        $name:ident { $($(#[$variant_attribute:meta])* $variant:ident = $word:literal,)+ }
    ) => {
        $(#[$attribute])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum $name { $($(#[$variant_attribute])* $variant,)+ }

        impl $name {
            /// The keywords, as the kind of a setting.
            pub const WORDS: $crate::Words<Self> = $crate::Words::new(&[$($word),+], &[$(Self::$variant),+]);

            /// Returns the keyword for this value in the configuration.
            pub const fn as_str(self) -> &'static str {
                match self { $(Self::$variant => $word,)+ }
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str(self.as_str())
            }
        }

        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_str(self.as_str())
            }
        }
    };
}
