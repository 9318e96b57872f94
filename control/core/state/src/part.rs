//! The form that all parts of the Knowledge Base share.

/// Defines a part: a struct with private fields, a getter for each, and its own [marks](crate::marks).
///
/// `deref` names the field that the part itself reads as, so that `clusters.get(name)` finds a cluster.
macro_rules! part {
    (
        $(#[$doc:meta])*
        pub struct $name:ident { $($(#[$field_doc:meta])* $field:ident: $type:ty,)+ }
        $(deref $main:ident: $main_type:ty;)?
    ) => {
        $(#[$doc])*
        #[derive(Clone, Debug, Default, PartialEq, Eq)]
        pub struct $name {
            $($field: $type,)+
            marks: $crate::marks::Marks,
        }

        impl $name {
            $(
                $(#[$field_doc])*
                #[must_use]
                pub fn $field(&self) -> &$type {
                    &self.$field
                }
            )+

            pub(crate) fn from_stored($($field: $type),+) -> Self {
                Self { $($field,)+ marks: Default::default() }
            }

            pub(crate) fn marks(&self) -> &$crate::marks::Marks {
                &self.marks
            }

            pub(crate) fn drain_marks(&mut self, into: &mut Vec<$crate::marks::Change>) {
                self.marks.drain(into);
            }

            #[cfg(any(test, feature = "testing"))]
            pub fn raw(&mut self) -> ($(&mut $type,)+) {
                ($(&mut self.$field,)+)
            }
        }

        $(impl std::ops::Deref for $name {
            type Target = $main_type;

            fn deref(&self) -> &Self::Target {
                &self.$main
            }
        })?
    };
}
pub(crate) use part;
