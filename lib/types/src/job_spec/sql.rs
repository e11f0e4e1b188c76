//! The `sql` task, which runs statements on a PostgreSQL or MySQL connection.

use super::template::Template;
use super::{Retry, Transfer};
use crate::encoding::canonical::canonical;
use crate::name::NameKind;

/// The maximum number of statements in a task.
const STATEMENTS_MAX: usize = 256;
/// The first words of the statements that start or end a transaction.
const TRANSACTION_CONTROL: [&str; 7] = ["abort", "begin", "commit", "end", "rollback", "start", "xa"];

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sql {
    pub connection: String,
    /// Each variable is bound as a parameter, and never becomes part of the text.
    pub statements: Vec<Template>,
    /// Run all statements in one transaction, which also records that they have run.
    pub transaction: bool,
}

canonical!(Sql { 1: connection, 2: statements, 3: transaction });

impl Sql {
    /// Returns the default retry policy. Only a transaction can be repeated safely.
    pub fn default_retry(&self) -> Retry {
        if self.transaction { Transfer::default_retry() } else { Retry::default() }
    }

    /// Returns an error message if the task is invalid.
    pub fn validation_error(&self) -> Option<String> {
        if !NameKind::Object.is_valid(&self.connection) {
            return Some(
                "`connection` is not a valid connection name: see `berth connection list`".to_owned(),
            );
        }
        if !(1..=STATEMENTS_MAX).contains(&self.statements.len()) {
            return Some(format!("`run` must have 1 to {STATEMENTS_MAX} statements"));
        }
        (1..).zip(&self.statements).find_map(|(number, statement)| {
            Some(format!("statement {number} {}", self.statement_error(statement)?))
        })
    }

    fn statement_error(&self, statement: &Template) -> Option<&'static str> {
        let text = statement.to_string().to_ascii_lowercase();
        let mut words =
            skip_comments(&text).split(|c: char| !c.is_ascii_alphanumeric()).filter(|w| !w.is_empty());
        match (words.next(), words.next()) {
            _ if statement.has_secret() => {
                Some("contains a secret, which the database could write to its logs")
            }
            (None, _) => Some("is empty"),
            // `BEGIN NOT ATOMIC` starts a block in MariaDB.
            (Some("begin"), Some("not")) => None,
            (Some(first), _) if TRANSACTION_CONTROL.contains(&first) => Some(if self.transaction {
                "starts or ends a transaction; remove it, because the task runs in one already"
            } else {
                "starts or ends a transaction; put the statements of each transaction into a task of their own"
            }),
            _ => None,
        }
    }
}

/// Returns the text after the comments at its start.
fn skip_comments(mut text: &str) -> &str {
    loop {
        text = text.trim_start();
        let end = match text.get(..2) {
            Some("--") => "\n",
            Some("/*") => "*/",
            _ => return text,
        };
        text = text.split_once(end).map_or("", |(_, rest)| rest);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_secrets_and_transaction_control() {
        for (text, is_valid) in [
            ("DELETE FROM t WHERE day = ${run.date}", true),
            ("-- commit\n(SELECT 1)", true),
            ("BEGIN NOT ATOMIC SELECT 1; END", true),
            ("/* done */ Commit;", false),
            ("-- nothing", false),
            ("SELECT ${secrets.key}", false),
            ("SELECT ${connections.crm.password}", false),
        ] {
            let statements = vec![Template::parse(text).unwrap()];
            let sql = Sql { connection: "crm".to_owned(), statements, transaction: true };
            assert_eq!(sql.validation_error().is_none(), is_valid, "{text}");
        }
    }
}
