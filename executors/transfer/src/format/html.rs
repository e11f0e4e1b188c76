//! `extract: html`: makes one record of a web page, with its main text as found by Mozilla's Readability
//! algorithm (`dom_smoothie`).
//!
//! `read` handles a page that is a file, and `to_text` handles HTML in a column's value. Pages are untrusted,
//! so `parse` limits their size and depth. It also adjusts the tree for the library's conversion to plain
//! text (the *formatter*), which would otherwise join the words of some adjacent elements.

use std::cmp::Reverse;
use std::collections::HashSet;
use std::io::Read;

use dom_query::{Document, NodeRef};
use dom_smoothie::{Config, Readability, ReadabilityError, TextMode};
use serde_json::value::to_raw_value;

use super::ReadOptions;
use super::json::Object;
use crate::error::{Error, Kind};
use crate::format::compression;
use crate::report::Report;
use crate::store::reader;
use crate::store::{Entry, Source};

mod charset;

/// The field that identifies a page.
pub(crate) const KEY: &str = "path";
/// The fields of every page.
pub(super) const FIELDS: [&str; 4] = [KEY, "title", "text", "language"];
/// A page may take this fraction of the limit for a record, because its tree is much larger than its text.
const PAGES_PER_RECORD: usize = 8;
/// Bounds the size of the tree, and the time to build it, which is quadratic in its depth.
const MAX_TAGS: usize = 100_000;
/// Bounds the recursion over the tree. Chromium has the same limit.
const MAX_DEPTH: usize = 512;
/// Elements that a browser sets apart, but whose words the formatter would join with their neighbors. It ignores all
/// markup inside `pre`.
const SEPARATED: &str = "aside, button, dialog, fieldset, footer, form, header, hgroup, main, menu, nav, option, \
                         textarea, pre blockquote, pre div, pre hr, pre li, pre p, pre td, pre th, \
                         pre h1, pre h2, pre h3, pre h4, pre h5, pre h6";
/// The headline of an article, as opposed to the name of the site in a banner.
const HEADLINE: &str = "article h1, main h1, body > h1";
/// Bounds the search for a headline in a page without such markup.
const MAX_HEADINGS: usize = 16;

/// What is extracted from a page.
#[derive(Debug, PartialEq, Eq)]
struct Page {
    title: Option<String>,
    text: Option<String>,
    /// An ISO 639 code, with two letters if the language has such a code.
    language: Option<String>,
}

/// Reads a page, which may be compressed. The inner error is for an invalid page, which `bad_rows` may skip.
///
/// # Errors
/// Returns an error if the store cannot be read.
pub(crate) fn read(
    source: &dyn Source,
    entry: &Entry,
    options: &ReadOptions,
) -> Result<Result<Object, Error>, Error> {
    let path = &entry.path;
    let max_bytes = options.max_record_bytes / PAGES_PER_RECORD;
    let mut bytes = Vec::new();
    let content = compression::decompress(path, reader(source, entry.clone()));
    // One byte more than the limit reveals a page that is too large.
    let size = content.and_then(|content| content.take(max_bytes as u64 + 1).read_to_end(&mut bytes));

    let page = match size {
        Err(error) => match error.downcast::<Error>() {
            Ok(of_store) => return Err(of_store),
            Err(of_decompressor) => Err(of_decompressor.to_string()),
        },
        Ok(size) if size > max_bytes => {
            Err(format!("it exceeds {max_bytes} bytes; give the task more memory"))
        }
        Ok(_) => decode_and_extract(entry, &bytes, &options.report),
    };

    let invalid = |cause| Error::new(Kind::Rejected, format!("cannot extract text from {path}: {cause}"));
    Ok(page.map(|page| page.into_object(path)).map_err(invalid))
}

fn decode_and_extract(entry: &Entry, bytes: &[u8], report: &Report) -> Result<Page, String> {
    let decoded = charset::decode(bytes, entry.properties.content_type.as_deref())?;
    let page = extract(&decoded.text)?;
    if decoded.is_guessed {
        report
            .altered(&entry.path, "it declares no encoding and is not UTF-8, so it was read as Windows-1252");
    }
    Ok(page)
}

impl Page {
    fn into_object(self, path: &str) -> Object {
        let values = [Some(path.to_owned()), self.title, self.text, self.language];
        let values = values.map(|value| to_raw_value(&value).expect("a string can be serialized"));
        Object { members: FIELDS.map(str::to_owned).into_iter().zip(values).collect() }
    }
}

/// Returns the content of a page, or the reason why it is invalid.
fn extract(html: &str) -> Result<Page, String> {
    // An HTML parser accepts any input, so plain text and binary files have to be rejected here.
    if !html.contains('<') || html.contains('\0') {
        return Err("it is not HTML; select the pages with `include`".to_owned());
    }

    let document = parse(html)?;
    let declared = document.select("html").attr("lang").and_then(|tag| primary_language(&tag));
    let headline = find_headline(&document);

    let config = Config { text_mode: TextMode::Formatted, ..Config::default() };
    let mut page =
        Readability::with_document(document, None, Some(config)).map_err(|error| error.to_string())?;
    let fallback_title = page.get_article_title();
    let (title, text) = match page.parse() {
        Ok(article) => (non_blank(&article.title), non_blank(&article.text_content)),
        Err(ReadabilityError::GrabFailed) => (non_blank(&fallback_title), None),
        Err(error) => return Err(error.to_string()),
    };
    if title.is_none() && text.is_none() {
        return Err("it has neither a title nor text".to_owned());
    }

    let text = text.map(|text| restore_headline(&headline, title.as_deref().unwrap_or_default(), text));
    let language = declared.or_else(|| detect_language(text.as_deref()?));
    Ok(Page { title, text, language })
}

/// Returns the headline, which may be empty. If the markup does not tell which `h1` that is, it is the one that shares
/// the most words with the title.
fn find_headline(document: &Document) -> String {
    let marked = document.select_single(HEADLINE);
    if marked.exists() {
        return marked.formatted_text().to_string();
    }

    let title = document.select_single("title").text();
    let title_words: HashSet<String> = lowercase_words(&title).collect();

    let headings = document.select("h1");
    let candidates =
        headings.iter().take(MAX_HEADINGS).filter(|heading| !heading.is("nav h1, aside h1, footer h1"));
    candidates
        .map(|heading| heading.formatted_text().to_string())
        .min_by_key(|text| Reverse(lowercase_words(text).filter(|word| title_words.contains(word)).count()))
        .unwrap_or_default()
}

/// Readability removes a headline that merely resembles the title, or that lies outside the main text. This puts it
/// back if one of its words would be lost.
fn restore_headline(headline: &str, title: &str, text: String) -> String {
    let mut lost: HashSet<String> = lowercase_words(headline).collect();
    for word in lowercase_words(title).chain(lowercase_words(&text)) {
        lost.remove(&word);
    }

    if lost.is_empty() { text } else { start_with(headline, &text) }
}

fn lowercase_words(text: &str) -> impl Iterator<Item = String> {
    text.split(|c: char| !c.is_alphanumeric()).filter(|word| !word.is_empty()).map(str::to_lowercase)
}

/// Puts a heading before a text, unless it is already the first line.
fn start_with(heading: &str, text: &str) -> String {
    let first_line = text.lines().next().unwrap_or_default();
    if lowercase_words(first_line).eq(lowercase_words(heading)) {
        return text.to_owned();
    }

    format!("{}\n\n{text}", heading.trim()).trim().to_owned()
}

/// Returns the text in a column's value: the title and main text of a whole page, or all visible text of a fragment.
///
/// # Errors
/// Returns the reason if the value is too complex.
pub(crate) fn to_text(html: &str) -> Result<String, String> {
    if !html.contains(['<', '&']) {
        return Ok(html.to_owned());
    }

    let html =
        html.trim().strip_prefix("<![CDATA[").and_then(|rest| rest.strip_suffix("]]>")).unwrap_or(html);

    // The parser would discard everything after a `<` that is never closed, as in `a<b`.
    let (markup, rest) = html.split_at(html.rfind('>').unwrap_or_default());
    let html = &format!("{markup}{}", rest.replace('<', "&lt;"));

    let lowercase = html.to_ascii_lowercase();
    if ["<html", "<body", "<!doctype html"].iter().any(|tag| lowercase.contains(tag))
        && let Ok(Page { title, text: Some(text), .. }) = extract(html)
    {
        return Ok(start_with(&title.unwrap_or_default(), &text));
    }

    let document = parse(html)?;
    let title = document.select("head > title").text();
    document.select("head > title, script, style, template, noscript").remove();
    document.select("aside, button, fieldset, footer, header, main, nav, option").rename("div");
    Ok(start_with(&title, document.formatted_text().trim()))
}

/// Decodes a page that a column stores as bytes.
pub(crate) fn decode(bytes: &[u8]) -> Result<String, String> {
    let decoded = charset::decode(bytes, None)?;
    if decoded.is_guessed {
        return Err("it declares no encoding and is not UTF-8".to_owned());
    }
    Ok(decoded.text.into())
}

/// Builds a tree of bounded size and depth.
fn parse(html: &str) -> Result<Document, String> {
    if html.matches('<').count() > MAX_TAGS {
        return Err(format!("it has more than {MAX_TAGS} tags"));
    }

    let document = Document::from(html);
    // Descend one level at a time, because recursion could overflow the stack on the very pages to be
    // rejected.
    let mut level = vec![document.root()];
    for _ in 0..MAX_DEPTH {
        level = level.iter().flat_map(NodeRef::element_children).collect();
    }
    if !level.is_empty() {
        return Err(format!("its elements are nested {MAX_DEPTH} levels deep"));
    }

    // The formatter does not take these for blocks, and would join their words.
    document
        .select("address, caption, center, dd, details, dt, figcaption, figure, legend, summary")
        .rename("div");
    for element in document.select(SEPARATED).nodes() {
        element.insert_before(&document.tree.new_text("\n"));
        element.insert_after(&document.tree.new_text("\n"));
    }
    for line_break in document.select("pre br").nodes() {
        line_break.replace_with(&document.tree.new_text("\n"));
    }

    Ok(document)
}

fn non_blank(text: &str) -> Option<String> {
    let text = text.trim();
    if text.is_empty() { None } else { Some(text.to_owned()) }
}

/// Returns the language of a BCP 47 tag such as `en-GB`.
fn primary_language(tag: &str) -> Option<String> {
    let code = tag.trim().split(['-', '_']).next()?.to_ascii_lowercase();
    let is_code = matches!(code.len(), 2 | 3) && code.bytes().all(|byte| byte.is_ascii_lowercase());
    // `und` stands for an undetermined language.
    (is_code && code != "und").then_some(code)
}

/// Returns the language of a text, unless the text is too short or too mixed to tell.
fn detect_language(text: &str) -> Option<String> {
    let code = whatlang::detect(text).filter(whatlang::Info::is_reliable)?.lang().code();
    let short = match code {
        // Only the macrolanguages of Mandarin and Iranian Persian have two-letter codes.
        "cmn" => Some("zh"),
        "pes" => Some("fa"),
        _ => isolang::Language::from_639_3(code).and_then(|language| language.to_639_1()),
    };
    Some(short.unwrap_or(code).to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    const GERMAN: &str = "Die Fähre verlässt den Hafen jeden Morgen um sieben Uhr und erreicht die Insel, wenn \
                          das Wetter es erlaubt, noch vor dem Mittagessen.";

    #[test]
    fn prefers_the_declared_language_and_never_guesses() {
        let language = |html: &str| extract(html).unwrap().language;
        assert_eq!(language(&format!("<html lang=EN-gb><p>{GERMAN}")).as_deref(), Some("en"));
        assert_eq!(language(&format!("<html lang='{{lang}}'><p>{GERMAN}")).as_deref(), Some("de"));
        assert_eq!(language("<p>ok"), None);
    }

    #[test]
    fn keeps_pages_with_little_content() {
        let page = extract("<title>Only a title</title>").unwrap();
        assert_eq!(page, Page { title: Some("Only a title".to_owned()), text: None, language: None });
        let text = extract("<p>one</p><p>two &amp; three</p><script>four()</script>").unwrap().text.unwrap();
        assert_eq!(text.split_whitespace().collect::<Vec<_>>(), ["one", "two", "&", "three"]);
    }

    #[test]
    fn rejects_what_is_not_a_page() {
        let deep = "<div>".repeat(MAX_DEPTH) + "a";
        let large = "<br>a".repeat(MAX_TAGS + 1);
        for html in ["", "plain text", "<a\0", "<html><body> </body></html>", &deep, &large] {
            assert!(extract(html).is_err(), "{html:.40}");
        }
    }

    #[test]
    fn keeps_the_words_of_a_fragment_apart() {
        for (html, words) in [
            ("<dl><dt>a</dt><dd>b</dd></dl><footer>c</footer><nav>d</nav>", "a b c d"),
            ("<pre>one<br>two</pre>", "one two"),
            ("<pre><code>a<div>b</div>c<b>d</b></code></pre>", "a b cd"),
            ("<html><body><pre>one<br><br>two</pre>", "one two"),
            ("a<form>b</form>c", "a b c"),
            ("if a<b then c", "if a<b then c"),
            ("<![CDATA[<p>a</p>]]>", "a"),
        ] {
            assert_eq!(Vec::from_iter(to_text(html).unwrap().split_whitespace()).join(" "), words);
        }
    }

    #[test]
    fn text_of_a_column_starts_with_the_title_once() {
        for html in [
            "<html><head><title>Ferry</title></head><body><h1>Ferry</h1><p>Leaves at 7.</p></body></html>",
            "<html><title>Ferry</title><p>Leaves at 7.</p>",
            "<html><h1>Ferry</h1><p>Leaves at 7.</p>",
            "<title>Ferry</title><h1>Ferry</h1><p>Leaves at 7.</p>",
            "<title>Ferry</title>Leaves at 7.",
        ] {
            let text = to_text(html).unwrap();
            assert_eq!(Vec::from_iter(text.split_whitespace()), ["Ferry", "Leaves", "at", "7."], "{html}");
        }
    }

    #[test]
    fn finds_the_headline_in_any_layout() {
        for (body, expected) in [
            ("<div id=content><h1>New ferry times</h1></div>", "New ferry times"),
            ("<div><h1>Port</h1></div><div><h1>New ferry times</h1></div>", "New ferry times"),
            ("<header><h1>Port</h1></header><main><h1>Boats</h1></main>", "Boats"),
            ("<nav><h1>Menu</h1></nav>", ""),
        ] {
            let document = parse(&format!("<title>Ferry times | Port</title>{body}")).unwrap();
            assert_eq!(find_headline(&document).trim(), expected, "{body}");
        }
    }

    #[test]
    fn keeps_a_headline_that_only_resembles_the_title() {
        let title = "Ferry timetable for the northern islands";
        let page = extract(&format!("<title>{title}</title><h1>New {title}</h1><p>{GERMAN}")).unwrap();
        assert!(page.text.unwrap().starts_with("New Ferry"));
    }
}
