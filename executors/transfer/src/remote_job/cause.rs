//! Picks the line that explains a failure from a remote job's log, which usually ends with messages about the shutdown.

const PYTHON_TRACEBACK: &str = "Traceback (most recent call last):";
const UNCAUGHT_IN_JAVA: &str = "Exception in thread \"";
/// The levels of log records that do not explain a failure.
const ROUTINE_LEVELS: [&str; 4] = ["TRACE", "DEBUG", "INFO", "WARN"];
/// The number of words at the start of a record, such as its date and time, among which its level is.
const HEADER_WORDS: usize = 4;

/// Returns the uncaught exception in `log`, or else its last error, or else its last line that is no routine record.
pub(super) fn in_log(log: &str) -> Option<&str> {
    if let Some(exception) = uncaught_exception(log) {
        return Some(exception);
    }

    let is_error = |line: &&str| {
        let line = line.to_lowercase();
        line.contains("error") || line.contains("exception")
    };
    let newest_first = || log.lines().rev().filter(|line| is_message(line));
    newest_first().find(is_error).or_else(|| newest_first().next())
}

/// Returns the uncaught exception that a service quotes in its own explanation, or else the explanation's first line.
pub(super) fn in_explanation(text: &str) -> &str {
    uncaught_exception(text).or_else(|| text.lines().next()).unwrap_or_default()
}

/// Returns the exception of Python's last traceback, or else the one that has ended a Java thread.
fn uncaught_exception(log: &str) -> Option<&str> {
    if let Some((_, frames)) = log.rsplit_once(PYTHON_TRACEBACK)
        && let Some(exception) = frames.lines().find(|line| is_message(line))
    {
        return Some(exception);
    }

    let (_, thread_and_rest) = log.rsplit_once(UNCAUGHT_IN_JAVA)?;
    let (_thread, exception) = thread_and_rest.lines().next()?.split_once("\" ")?;
    Some(exception)
}

/// Returns false for an empty line, an indented one such as a stack frame, and a routine log record.
fn is_message(line: &str) -> bool {
    let is_routine = line.split_whitespace().take(HEADER_WORDS).any(|word| ROUTINE_LEVELS.contains(&word));
    line.starts_with(|first: char| !first.is_whitespace()) && !is_routine
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cause_is_found_before_the_messages_of_the_shutdown() {
        let shutdown = "26/01/04 10:00:01 INFO MemoryStore: MemoryStore cleared\n";
        for (log, cause) in [
            (
                "Traceback (most recent call last):\n  File \"a.py\", line 3\n26/01/04 10:00:00 INFO Executor: idle\n    \
                 raise ValueError(text)\nValueError: no orders today\n26/01/04 10:00:01 ERROR Inbox: stopped",
                "ValueError: no orders today",
            ),
            (
                "Exception in thread \"main\" java.io.IOException: disk full\n\tat Main.main(Main.java:3)",
                "java.io.IOException: disk full",
            ),
            ("Error: Failed to load class Orders.\nbye", "Error: Failed to load class Orders."),
            ("starting\nno such table", "no such table"),
        ] {
            assert_eq!(in_log(&format!("{log}\n{shutdown}")), Some(cause));
        }
        assert_eq!(in_log(shutdown), None);
    }

    #[test]
    fn explanation_begins_with_its_cause_unless_it_quotes_an_exception() {
        let diagnostics = "Application failed with exitCode: 1\nException from container-launch.\n";
        assert_eq!(in_explanation(diagnostics), "Application failed with exitCode: 1");

        let quoted =
            format!("{diagnostics}Traceback (most recent call last):\n  File \"a.py\"\nKeyError: 'a'\n");
        assert_eq!(in_explanation(&quoted), "KeyError: 'a'");
    }
}
