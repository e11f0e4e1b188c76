//! Renders one Markdown file to HTML and collects its sections and links.

use pulldown_cmark::{Alignment, CodeBlockKind, Event, HeadingLevel, Options, Parser, Tag, TagEnd, html};

use crate::link::{self, Target};
use crate::markup::{code_block, escape};

pub(crate) struct Page {
    /// The page's path relative to the site root, such as `guides/cluster.html`.
    pub(crate) path: String,
    pub(crate) html: String,
    pub(crate) sections: Vec<Section>,
}

/// A heading and the content up to the next heading.
pub(crate) struct Section {
    pub(crate) level: HeadingLevel,
    pub(crate) heading: String,
    pub(crate) anchor: String,
    /// Plain text for the search index.
    pub(crate) text: String,
    /// The links in this section, as (label, target) pairs.
    pub(crate) links: Vec<(String, Target)>,
}

impl Page {
    pub(crate) fn render(source: &str, markdown: &str) -> Page {
        let mut page = Page { path: link::page_path(source), html: String::new(), sections: Vec::new() };

        // Treat raw HTML as text, so that a placeholder such as <NAME> is displayed and no file can inject
        // markup.
        let mut events = Parser::new_ext(markdown, Options::ENABLE_TABLES).map(|event| match event {
            Event::Html(text) | Event::InlineHtml(text) => Event::Text(text),
            other => other,
        });

        let mut output = Vec::new();
        while let Some(event) = events.next() {
            let mut up_to =
                |end| events.by_ref().take_while(|inner| *inner != Event::End(end)).collect::<Vec<_>>();
            output.push(match event {
                Event::Start(Tag::Heading { level, .. }) => {
                    Event::Html(page.heading(level, up_to(TagEnd::Heading(level))).into())
                }
                Event::Start(Tag::Link { dest_url, .. }) => {
                    let target = Target::resolve(&dest_url, source);
                    Event::Html(page.link(target, up_to(TagEnd::Link)).into())
                }
                Event::Start(Tag::Image { dest_url, .. }) => {
                    let target = Target::resolve(&dest_url, source);
                    Event::Html(page.image(target, up_to(TagEnd::Image)).into())
                }
                Event::Start(Tag::CodeBlock(kind)) => {
                    Event::Html(page.code(&kind, &up_to(TagEnd::CodeBlock)).into())
                }
                // Drop column alignment, because it is rendered as an inline style, which the servers'
                // Content Security Policy forbids.
                Event::Start(Tag::Table(columns)) => {
                    Event::Start(Tag::Table(vec![Alignment::None; columns.len()]))
                }
                other => {
                    page.index(plain(&other));
                    other
                }
            });
        }

        // Make tables focusable so that wide ones can be scrolled with the keyboard.
        page.html = to_html(output).replace("<table>", r#"<table tabindex="0">"#);
        page
    }

    pub(crate) fn title(&self) -> &str {
        self.sections.first().map_or(&self.path, |section| &section.heading)
    }

    pub(crate) fn has_anchor(&self, anchor: &str) -> bool {
        self.sections.iter().any(|section| section.anchor == anchor)
    }

    fn heading(&mut self, level: HeadingLevel, inner: Vec<Event<'_>>) -> String {
        let heading: String = inner.iter().map(plain).collect();
        let anchor = self.new_anchor(&heading);
        let html =
            format!("<{level} id=\"{anchor}\"><a href=\"#{anchor}\">{}</a></{level}>\n", to_html(inner));
        self.sections.push(Section { level, heading, anchor, text: String::new(), links: Vec::new() });
        html
    }

    /// Generates anchors the way GitHub does, so that links also work in the repository.
    fn new_anchor(&self, heading: &str) -> String {
        let mut stem = heading.to_lowercase().replace(' ', "-");
        stem.retain(|c| c.is_alphanumeric() || "-_".contains(c));

        let mut anchor = stem.clone();
        let mut number = 0;
        while self.has_anchor(&anchor) {
            number += 1;
            anchor = format!("{stem}-{number}");
        }
        anchor
    }

    fn link(&mut self, target: Target, inner: Vec<Event<'_>>) -> String {
        let label: String = inner.iter().map(plain).collect();
        let inner = to_html(inner);
        let html = match &target {
            Target::Site(path) => {
                format!(r#"<a href="{}{}">{inner}</a>"#, link::root_from(&self.path), escape(path))
            }
            Target::Web(url) => format!(r#"<a href="{}">{inner}</a>"#, escape(url)),
            Target::Repository(path) => {
                format!(r#"<abbr title="{} in the source">{inner}</abbr>"#, escape(path))
            }
        };
        self.record_link(label, target);
        html
    }

    /// Renders an image as a link to its full size. The Content Security Policy blocks images from outside
    /// the site, so those become plain links.
    fn image(&mut self, target: Target, inner: Vec<Event<'_>>) -> String {
        let Target::Site(path) = &target else {
            return self.link(target, inner);
        };

        let description: String = inner.iter().map(plain).collect();
        let url = format!("{}{}", link::root_from(&self.path), escape(path));
        let html = format!(r#"<a href="{url}"><img src="{url}" alt="{}"></a>"#, escape(&description));
        self.record_link(description, target);
        html
    }

    fn record_link(&mut self, label: String, target: Target) {
        self.index(&label);
        if let Some(section) = self.sections.last_mut() {
            section.links.push((label, target));
        }
    }

    fn code(&mut self, kind: &CodeBlockKind<'_>, inner: &[Event<'_>]) -> String {
        let code: String = inner.iter().map(plain).collect();
        self.index(&code);

        let language: &str = match kind {
            CodeBlockKind::Fenced(language) => language,
            CodeBlockKind::Indented => "",
        };
        code_block(language, &code)
    }

    fn index(&mut self, text: &str) {
        if let Some(section) = self.sections.last_mut() {
            section.text.push_str(text);
        }
    }
}

fn plain<'a>(event: &'a Event<'_>) -> &'a str {
    match event {
        Event::Text(text) | Event::Code(text) => text,
        Event::SoftBreak | Event::End(TagEnd::Paragraph | TagEnd::Item | TagEnd::TableCell) => " ",
        _ => "",
    }
}

fn to_html(events: Vec<Event<'_>>) -> String {
    let mut text = String::new();
    html::push_html(&mut text, events.into_iter());
    text
}
