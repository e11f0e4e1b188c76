//! Reads the XML responses of object stores, ignoring namespaces.

use std::collections::BTreeMap;

use roxmltree::{Document, Node};

pub(in crate::store) fn parse(body: &[u8]) -> Option<Document<'_>> {
    Document::parse(str::from_utf8(body).ok()?.trim_start_matches('\u{feff}')).ok()
}

pub(in crate::store) fn children<'a, 'input>(
    node: Node<'a, 'input>,
    name: &str,
) -> impl Iterator<Item = Node<'a, 'input>> {
    node.children().filter(move |child| child.tag_name().name() == name)
}

pub(in crate::store) fn child<'a, 'input>(node: Node<'a, 'input>, name: &str) -> Option<Node<'a, 'input>> {
    children(node, name).next()
}

/// Returns the text of a child element, unless it is missing or empty.
pub(in crate::store) fn text<'a>(node: Node<'a, '_>, name: &str) -> Option<&'a str> {
    child(node, name)?.text().filter(|text| !text.is_empty())
}

/// Returns the text of a child of the root element.
pub(in crate::store) fn field(body: &[u8], name: &str) -> Option<String> {
    text(parse(body)?.root_element(), name).map(str::to_owned)
}

/// Parses a response to Get Blob Tags or GetObjectTagging.
pub(super) fn tags(body: &[u8]) -> Option<BTreeMap<String, String>> {
    let document = parse(body)?;
    let tag = |tag| Some((text(tag, "Key")?.to_owned(), text(tag, "Value").unwrap_or_default().to_owned()));
    children(child(document.root_element(), "TagSet")?, "Tag").map(tag).collect()
}
