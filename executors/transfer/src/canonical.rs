//! The text from which stored digests are computed.
//!
//! Destinations find their watermarks, plans and markers by these digests, so the text of a value must never change.
//! It reads like the output of `#[derive(Debug)]` in Rust 1.95, but depends neither on the names in the source code nor
//! on the compiler. A new field may appear in it only if it differs from its default.

use std::fmt::Write as _;

mod escapes;

/// A value that a stored digest covers.
pub(crate) trait Canonical {
    fn canonical(&self) -> String;
}

/// Returns `Name(value)`.
pub(crate) fn variant(name: &str, value: &impl Canonical) -> String {
    format!("{name}({})", value.canonical())
}

/// Returns `Name { first: value, second: value }`.
pub(crate) fn record(name: &str, fields: &[(&str, &dyn Canonical)]) -> String {
    let fields: Vec<String> =
        fields.iter().map(|(name, value)| format!("{name}: {}", value.canonical())).collect();
    format!("{name} {{ {} }}", fields.join(", "))
}

impl Canonical for str {
    fn canonical(&self) -> String {
        let mut text = String::from('"');
        for character in self.chars() {
            match character {
                '\0' => text.push_str(r"\0"),
                '\t' => text.push_str(r"\t"),
                '\n' => text.push_str(r"\n"),
                '\r' => text.push_str(r"\r"),
                '"' | '\\' => text.extend(['\\', character]),
                _ if escapes::contains(character) => {
                    let _ = write!(text, "\\u{{{:x}}}", u32::from(character));
                }
                _ => text.push(character),
            }
        }
        text + "\""
    }
}

impl Canonical for String {
    fn canonical(&self) -> String {
        self.as_str().canonical()
    }
}

impl<T: Canonical + ?Sized> Canonical for &T {
    fn canonical(&self) -> String {
        T::canonical(self)
    }
}

impl<T: Canonical> Canonical for Option<T> {
    fn canonical(&self) -> String {
        self.as_ref().map_or_else(|| "None".to_owned(), |value| variant("Some", value))
    }
}

impl<T: Canonical> Canonical for [T] {
    fn canonical(&self) -> String {
        let items: Vec<String> = self.iter().map(T::canonical).collect();
        format!("[{}]", items.join(", "))
    }
}

impl<T: Canonical> Canonical for Vec<T> {
    fn canonical(&self) -> String {
        self.as_slice().canonical()
    }
}

macro_rules! impl_for_primitives {
    ($($primitive:ty),+) => {$(
        impl Canonical for $primitive {
            fn canonical(&self) -> String {
                self.to_string()
            }
        }
    )+};
}

impl_for_primitives!(bool, u8, u16, u32, u64, i16, i32, i128);

macro_rules! impl_for_tuple {
    ($($index:tt $item:ident),+) => {
        impl<$($item: Canonical),+> Canonical for ($($item),+) {
            fn canonical(&self) -> String {
                format!("({})", [$(self.$index.canonical()),+].join(", "))
            }
        }
    };
}

impl_for_tuple!(0 A, 1 B);
impl_for_tuple!(0 A, 1 B, 2 C);
impl_for_tuple!(0 A, 1 B, 2 C, 3 D, 4 E);
impl_for_tuple!(0 A, 1 B, 2 C, 3 D, 4 E, 5 F);
impl_for_tuple!(0 A, 1 B, 2 C, 3 D, 4 E, 5 F, 6 G);

#[cfg(test)]
mod tests {
    use ring::digest::{SHA256, digest};

    use super::*;
    use crate::table::rows::hex;

    #[test]
    fn every_character_keeps_its_text() {
        // `sha256sum` of what Rust 1.95 prints for this string with `{:?}`.
        let expected = r"\x29e7370e7288dc467d47b81d2b5c9740d2b48fd6b0903ea9786495ba18a04a32";
        let all: String = ('\0'..=char::MAX).collect();
        assert_eq!(hex(digest(&SHA256, all.canonical().as_bytes()).as_ref()), expected);
    }

    #[test]
    fn values_nest() {
        let value = (Some((1_u32, -2_i32)), None::<bool>, vec!["\u{301}'", ""]);
        assert_eq!(value.canonical(), r#"(Some((1, -2)), None, ["\u{301}'", ""])"#);
    }
}
