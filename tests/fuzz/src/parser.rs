//! Checks that no text makes a parser panic or overflow its stack (`docs/reference/parsers.md`).
//!
//! Recursive parsers overflow on deep nesting such as `[[[1]]]`. Limiting each construct separately is not
//! enough: in TOML, 70 nested tables whose keys have 70 parts each, like `{a.a.a={a.a.a=1}}`, are 4,900
//! levels deep. `LEVELS` generates the first kind of text, and `PRODUCTS` the second.

use std::ops::Range;
use std::{panic, thread};

use crate::{Fuzzer, cases};

/// Half of the stack of a thread in a server, agent or proxy. Unoptimized frames are also larger than those of a
/// release build, so what fits here has a wide margin.
const STACK_BYTES: usize = 1 << 20;
/// The size at which a nested text is cut short, which keeps a target fast.
const NESTED_BYTES_MAX: usize = 48 << 10;
/// Depths just below the limits that are common in parsers, and far above them.
const DEPTHS: [usize; 6] = [30, 70, 127, 400, 1_000, 20_000];
/// The depths at which two separate limits can multiply.
const PRODUCT_DEPTHS: [usize; 3] = [15, 30, 70];

/// The text before and after a value that puts it one level deeper.
const LEVELS: [(&str, &str); 19] = [
    ("[", "]"),
    ("(", ")"),
    ("{", "}"),
    ("{a=", "}"),
    ("{\"a\":", "}"),
    ("{a,", "}"),
    ("${", "}"),
    ("int(", ")"),
    ("!", ""),
    ("-", ""),
    ("- ", ""),
    ("? ", ""),
    ("a.", ""),
    ("*/", ""),
    ("a?a:", ""),
    ("", ".a"),
    ("", "+1"),
    ("", "||a"),
    ("", "[0]"),
];

/// Levels that contain a chain of their own. The chain's link is repeated in place of the `@`.
const PRODUCTS: [(&str, &str, &str); 8] = [
    ("{@a=", "a.", "}"),
    ("[{@a=", "a.", "}]"),
    ("@(", "-", ")"),
    ("@(", "!", ")"),
    ("(", "+1", "@)"),
    ("(", ".a", "@)"),
    ("[", "[0]", "@]"),
    ("{@", "a,", "}"),
];

/// Runs `test` on a thread with a small stack. An overflow aborts the process with a message that names the
/// thread, so the thread takes the name of the current test.
///
/// # Panics
/// Panics if `test` does.
pub fn on_small_stack(test: impl FnOnce() + Send) {
    let name = thread::current().name().unwrap_or("fuzz").to_owned();
    let builder = thread::Builder::new().name(name).stack_size(STACK_BYTES);
    thread::scope(|scope| {
        let running = builder.spawn_scoped(scope, test).expect("a thread can be started");
        if let Err(cause) = running.join() {
            panic::resume_unwind(cause);
        }
    });
}

/// Calls `parse` on a small stack with each of the `valid` texts, and then with hostile variants of them. `parse`
/// returns whether it accepts a text, and should also do whatever its callers do with the result.
///
/// Every kind of nesting is tried in place of the last number of the first text, so that number should stand where
/// the syntax allows any value. The other changes are made at random places.
///
/// # Panics
/// Panics if `valid` is empty, if one of its texts is rejected, or if `parse` panics.
pub fn check_parser(valid: &[&str], parse: impl Fn(&str) -> bool + Sync) {
    on_small_stack(|| {
        for text in valid {
            assert!(parse(text), "a valid text was rejected: {text:?}");
        }
        let first = valid[0];
        let place = last_number(first);
        for nested in all_nested() {
            parse(&[&first[..place.start], nested.as_str(), &first[place.end..]].concat());
        }
        for mut fuzzer in cases(150) {
            let text = valid[fuzzer.below(valid.len())];
            parse(&mutate(&mut fuzzer, text));
        }
    });
}

/// Returns the place of the last run of digits, or the end of a text that has none.
fn last_number(text: &str) -> Range<usize> {
    let is_digit = |c: char| c.is_ascii_digit();
    match text.rfind(is_digit) {
        Some(last) => text[..last].trim_end_matches(is_digit).len()..last + 1,
        None => text.len()..text.len(),
    }
}

fn all_nested() -> impl Iterator<Item = String> {
    let levels = LEVELS.into_iter().flat_map(|(open, close)| DEPTHS.map(|depth| nest(open, close, depth)));
    let products = PRODUCTS.into_iter().flat_map(|(open, link, close)| {
        PRODUCT_DEPTHS.map(|depth| {
            let chain = link.repeat(depth);
            nest(&open.replace('@', &chain), &close.replace('@', &chain), depth)
        })
    });
    levels.chain(products)
}

fn nest(open: &str, close: &str, depth: usize) -> String {
    let depth = depth.min(NESTED_BYTES_MAX / (open.len() + close.len()));
    format!("{}1{}", open.repeat(depth), close.repeat(depth))
}

fn mutate(fuzzer: &mut Fuzzer, valid: &str) -> String {
    let mut text = valid.to_owned();
    let start = valid.floor_char_boundary(fuzzer.below(valid.len()));
    let depth = DEPTHS[fuzzer.below(DEPTHS.len())];
    match fuzzer.below(6) {
        0 | 1 => fuzzer.mutate_text(&mut text),
        2 => {
            let mut bytes = text.into_bytes();
            fuzzer.mutate_bytes(&mut bytes);
            text = String::from_utf8_lossy(&bytes).into_owned();
        }
        // Repeating a part of the text finds the chains that are particular to its syntax.
        3 => {
            let part = &valid[start..valid.floor_char_boundary(start + 1 + fuzzer.below(12))];
            text.insert_str(start, &part.repeat(depth.min(NESTED_BYTES_MAX / part.len().max(1))));
        }
        // The word at `start` becomes one kind of nesting, or two kinds that alternate.
        _ => {
            let (outer_open, outer_close) = LEVELS[fuzzer.below(LEVELS.len())];
            let (inner_open, inner_close) = LEVELS[fuzzer.below(LEVELS.len())];
            let inner_depth = [0, 1, 30, 70][fuzzer.below(4)];
            let open = outer_open.to_owned() + &inner_open.repeat(inner_depth);
            let close = inner_close.repeat(inner_depth) + outer_close;
            let from = valid[..start].trim_end_matches(char::is_alphanumeric).len();
            let to = valid.len() - valid[start..].trim_start_matches(char::is_alphanumeric).len();
            text.replace_range(from..to, &nest(&open, &close, depth));
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    #[test]
    fn always_tries_dotted_keys_inside_inline_tables() {
        let level = format!("{{{}a=", "a.".repeat(70));
        let expected = format!("x = {}1{}\n", level.repeat(70), "}".repeat(70));
        let was_tried = AtomicBool::new(false);
        check_parser(&["x = 42\n"], |text| {
            was_tried.fetch_or(text == expected, Ordering::Relaxed);
            true
        });
        assert!(was_tried.into_inner());
    }
}
