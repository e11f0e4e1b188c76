//! Progress displays that `indicatif` redraws in place on stderr.

use berth_client::api::Progress;
use berth_spec::{escape, truncate};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressFinish, ProgressStyle};
use unicode_segmentation::UnicodeSegmentation;
use unicode_width::{UnicodeWidthChar, UnicodeWidthStr};

use crate::output::{info, to_stderr};
use crate::view::progress::{self as view, BAR_COLUMNS};

/// Maximum redraws per second.
const REFRESH_HZ: u8 = 10;

/// The columns and rows of the terminal on stderr.
pub(crate) fn size() -> (usize, usize) {
    terminal_size::terminal_size_of(std::io::stderr())
        .map_or((80, 24), |(width, height)| (usize::from(width.0), usize::from(height.0)))
}

/// Creates a progress bar on stderr. Returns `None` unless stderr is a terminal that can move its cursor.
fn on_stderr() -> Option<ProgressBar> {
    let bar = ProgressBar::with_draw_target(None, ProgressDrawTarget::stderr_with_hz(REFRESH_HZ));
    if bar.is_hidden() {
        return None;
    }

    Some(bar.with_finish(ProgressFinish::AndClear))
}

fn style(template: &str) -> ProgressStyle {
    ProgressStyle::with_template(template).expect("the templates are valid").progress_chars("#-")
}

/// A multi-line display that is redrawn in place. The last frame stays on screen when the panel is dropped.
#[derive(Debug)]
pub(crate) struct Panel(ProgressBar);

impl Panel {
    pub(crate) fn new() -> Option<Panel> {
        on_stderr().map(|bar| Panel(bar.with_style(style("{msg}"))))
    }

    pub(crate) fn draw(&self, lines: &[String]) {
        self.0.set_message(simplify_emoji(&lines.join("\n")));
    }

    /// Replaces the panel with its final contents, printed as ordinary lines without padding.
    pub(crate) fn finish(&self, lines: &[String]) {
        self.0.finish_and_clear();
        info(&lines.join("\n"));
    }
}

impl Drop for Panel {
    fn drop(&mut self) {
        if !self.0.is_finished() && !self.0.message().is_empty() {
            // The echo of Ctrl-C may have moved the cursor, so another redraw would be misplaced.
            self.0.set_draw_target(ProgressDrawTarget::hidden());
            info("");
        }
    }
}

/// A single-line progress bar, cleared when dropped.
#[derive(Debug)]
pub(crate) struct Bar(ProgressBar);

impl Bar {
    pub(crate) fn new() -> Option<Bar> {
        on_stderr().map(Bar)
    }

    pub(crate) fn draw(&self, progress: &Progress) {
        self.update(progress, size().0);
        // Move the cursor to the start of the line, so that output from a child process that shares stderr
        // overwrites the bar.
        to_stderr("\r");
    }

    fn update(&self, progress: &Progress, columns: usize) {
        let total = view::total(progress);
        // Reserve four columns: two brackets, a space, and the terminal's last column, which stays empty.
        let left = if total.is_some() { columns.checked_sub(BAR_COLUMNS + 4) } else { None };
        let template =
            if left.is_some() { format!("[{{bar:{BAR_COLUMNS}}}] {{msg}}") } else { "{msg}".to_owned() };
        let text = simplify_emoji(&escape(&view::details(progress)));

        self.0.set_style(style(&template));
        self.0.set_message(truncate(&text, left.unwrap_or(columns.saturating_sub(1))).to_owned());
        self.0.update(|state| {
            state.set_len(total.unwrap_or(0));
            state.set_pos(progress.done);
        });
    }
}

/// Reduces each emoji sequence to its first character. `indicatif` computes a line's width by adding up the
/// widths of its characters, which is wrong for such sequences and would misalign every later frame.
fn simplify_emoji(text: &str) -> String {
    let mut simplified = String::new();
    for cluster in text.graphemes(true) {
        let summed_width: usize = cluster.chars().filter_map(UnicodeWidthChar::width).sum();
        if summed_width == cluster.width() {
            simplified.push_str(cluster);
        } else {
            simplified.extend(cluster.chars().next());
        }
    }
    simplified
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::sync::{Arc, Mutex};

    use indicatif::TermLike;

    use super::*;

    const COLUMNS: u16 = 50;

    /// A fake terminal that records what was written since a line was last cleared.
    #[derive(Debug, Clone, Default)]
    struct Screen(Arc<Mutex<String>>);

    impl TermLike for Screen {
        fn width(&self) -> u16 {
            COLUMNS
        }
        fn move_cursor_up(&self, _: usize) -> io::Result<()> {
            Ok(())
        }
        fn move_cursor_down(&self, _: usize) -> io::Result<()> {
            Ok(())
        }
        fn move_cursor_right(&self, _: usize) -> io::Result<()> {
            Ok(())
        }
        fn move_cursor_left(&self, _: usize) -> io::Result<()> {
            Ok(())
        }
        fn write_line(&self, text: &str) -> io::Result<()> {
            self.write_str(&format!("{text}\n"))
        }
        fn write_str(&self, text: &str) -> io::Result<()> {
            self.0.lock().unwrap().push_str(text);
            Ok(())
        }
        fn clear_line(&self) -> io::Result<()> {
            self.0.lock().unwrap().clear();
            Ok(())
        }
        fn flush(&self) -> io::Result<()> {
            Ok(())
        }
    }

    fn drawn(progress: &Progress) -> String {
        let screen = Screen::default();
        let bar =
            Bar(ProgressBar::with_draw_target(None, ProgressDrawTarget::term_like(Box::new(screen.clone()))));
        bar.update(progress, COLUMNS.into());
        let line = screen.0.lock().unwrap().clone();
        assert_eq!(line.width(), usize::from(COLUMNS), "{line:?} must fill exactly one line");
        line.trim_end().to_owned()
    }

    #[test]
    fn live_bar_matches_printed_bar() {
        for (done, total) in
            [(0, Some(8)), (3, Some(8)), (999, Some(1000)), (12, Some(10)), (7, Some(0)), (7, None)]
        {
            let progress = Progress { done, total, ..Progress::default() };
            assert_eq!(drawn(&progress), view::line(&progress));
        }
    }

    #[test]
    fn bar_fits_one_line_with_any_note() {
        let with_note = |note: &str| {
            drawn(&Progress { done: 1, total: Some(2), note: note.into(), ..Progress::default() })
        };
        let start = "[##########----------] 50%  1 of 2, ";
        assert_eq!(with_note(&"日".repeat(40)), format!("{start}日日日日日日"));
        assert_eq!(with_note(&"e\u{301}".repeat(40)), format!("{start}{}", "e\u{301}".repeat(13)));
        assert_eq!(with_note("👍🏽 \u{2764}\u{fe0f}"), format!("{start}👍 \u{2764}"));
        assert_eq!(with_note("a\n\x1b[2J"), format!("{start}a\\n\\x1b[2J"));
    }
}
