//! Boolean expressions in a subset of the [Common Expression Language](https://github.com/google/cel-spec).
//!
//! The `cel` crate parses and evaluates them. It has no type checker and no cost limit, and tenants write the
//! expressions, so this crate admits only the constructs whose type and cost it can determine (`docs/design/jobs.md#conditions`).
//!
//! An expression, such as a task's `if`, is used in three steps:
//!
//! 1. `Expression::parse` replaces each path with a numbered variable, so that `has(a.b) && a.b > c` becomes
//!    `?0 && #0 > #1`. The caller then only has to look up the paths `a.b` and `c`.
//! 2. `Expression::check` takes the type of each path, and checks the expression's types.
//! 3. `Expression::evaluate` takes the value of each path. It estimates the cost from their sizes, and runs
//!    the interpreter only if that is within the limit.

mod check;
#[cfg(test)]
mod tests;

use std::fmt;
use std::sync::{Arc, LazyLock};

use cel::common::ast::{Expr, LiteralValue, operators};
use cel::parser::PrattParser;
use cel::{Context, Env, ExecutionError, IdedExpr};

pub use check::Type;

/// The maximum length of an expression, in bytes.
pub const TEXT_BYTES_MAX: usize = 1024;
/// The maximum cost of an evaluation. The unit is one byte that is copied or compared.
pub const COST_MAX: u64 = 8 << 20;
/// The cost of handling a value, apart from its text.
pub const VALUE_COST: u64 = 32;
/// The maximum depth of the syntax tree, over which the parser and the interpreter recurse.
const DEPTH_MAX: u16 = 16;

static STANDARD_LIBRARY: LazyLock<Arc<Env>> = LazyLock::new(|| Arc::new(Env::stdlib()));

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("the expression exceeds {TEXT_BYTES_MAX} bytes")]
    TooLong,
    #[error("the expression is nested more than {DEPTH_MAX} levels deep")]
    TooDeep,
    #[error("{0}")]
    Syntax(String),
    #[error("{0} is not supported")]
    Unsupported(String),
    #[error("the function `{name}` is not supported; {remedy}")]
    UnknownFunction { name: String, remedy: &'static str },
    #[error("{0}")]
    Type(String),
    #[error("its values are too large; compute the decision in a task and test that task's output")]
    TooExpensive,
    #[error("`{0}` has no value; test for it with `has(...)`")]
    NoValue(Path),
    #[error("{0}")]
    Evaluation(String),
}

/// A variable and the fields selected from it, such as `tasks.count.outputs.rows`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Path(pub Vec<String>);

impl fmt::Display for Path {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.join("."))
    }
}

/// The value of a [`Path`].
#[derive(Debug, Clone, PartialEq)]
pub enum Value {
    Bool(bool),
    Int(i64),
    Double(f64),
    String(String),
    List(Vec<String>),
}

impl Value {
    fn size(&self) -> u64 {
        let of_text = |text: &String| VALUE_COST + text.len() as u64;
        match self {
            Value::Bool(_) | Value::Int(_) | Value::Double(_) => VALUE_COST,
            Value::String(text) => of_text(text),
            Value::List(texts) => VALUE_COST + texts.iter().map(of_text).sum::<u64>(),
        }
    }

    fn into_cel(self) -> cel::Value {
        match self {
            Value::Bool(value) => cel::Value::Bool(value),
            Value::Int(value) => cel::Value::Int(value),
            Value::Double(value) => cel::Value::Float(value),
            Value::String(text) => text.into(),
            Value::List(texts) => texts.into(),
        }
    }
}

/// A parsed expression.
#[derive(Debug)]
pub struct Expression {
    /// The syntax tree, in which the variable `#N` stands for path N, and `?N` for whether that has a value.
    root: IdedExpr,
    paths: Vec<Path>,
}

impl Expression {
    /// # Errors
    /// Fails if the text is not CEL, is too large, or uses a construct outside the subset.
    pub fn parse(text: &str) -> Result<Expression, Error> {
        if text.len() > TEXT_BYTES_MAX {
            return Err(Error::TooLong);
        }
        // The parser's own limit does not cover a chain of conditional operators.
        if text.matches('?').count() > 2 * usize::from(DEPTH_MAX) {
            return Err(Error::TooDeep);
        }

        let parser = PrattParser::new().max_recursion_depth(DEPTH_MAX).enable_ident_escape_syntax(true);
        let mut root = parser.parse(text).map_err(|errors| {
            let message =
                foreign_operator(text).or_else(|| errors.errors.into_iter().next().map(|error| error.msg));
            Error::Syntax(message.unwrap_or_default())
        })?;

        let mut paths = Vec::new();
        extract_paths(&mut root, &[], 0, &mut paths)?;
        Ok(Expression { root, paths })
    }

    /// Returns the distinct paths that the expression reads.
    pub fn paths(&self) -> &[Path] {
        &self.paths
    }

    /// Evaluates the expression, given the value of each of its [`paths`](Self::paths), and adds its cost to `cost`.
    ///
    /// # Errors
    /// Fails if that makes `cost` exceed [`COST_MAX`], if a needed value is absent, or if an operation fails.
    pub fn evaluate(&self, values: Vec<Option<Value>>, cost: &mut u64) -> Result<bool, Error> {
        let sizes: Vec<u64> =
            values.iter().map(|value| value.as_ref().map_or(VALUE_COST, Value::size)).collect();
        estimate(&self.root, &sizes, cost);
        if *cost > COST_MAX {
            return Err(Error::TooExpensive);
        }

        let mut context = Context::with_env(Arc::clone(&STANDARD_LIBRARY));
        for (number, value) in values.into_iter().enumerate() {
            context.add_variable_from_value(format!("?{number}"), cel::Value::Bool(value.is_some()));
            if let Some(value) = value {
                context.add_variable_from_value(format!("#{number}"), value.into_cel());
            }
        }

        match context.resolve(&self.root) {
            Ok(cel::Value::Bool(holds)) => Ok(holds),
            Ok(_) => Err(Error::Type("the result is not a bool".to_owned())),
            Err(error) => {
                if let ExecutionError::UndeclaredReference(name) = &error
                    && let Some(path) = entry_for(name, &self.paths)
                {
                    return Err(Error::NoValue(path.clone()));
                }
                Err(Error::Evaluation(error.to_string()))
            }
        }
    }
}

/// Returns an error message if the text has an operator of Python or SQL outside quotes.
fn foreign_operator(text: &str) -> Option<String> {
    let unquoted = text.split(['\'', '"']).step_by(2);
    unquoted.flat_map(|code| code.split([' ', '\n', '(', ')'])).find_map(|word| {
        let operator = match word {
            "and" | "AND" => "&&",
            "or" | "OR" => "||",
            "not" | "NOT" => "!(...)",
            "=" => "==",
            "<>" => "!=",
            "matches" | "=~" => "x.contains(...)",
            _ => return None,
        };
        Some(format!("`{word}` is not an operator; use `{operator}`"))
    })
}

/// Returns entry N for the variable `#N`.
fn entry_for<'a, T>(variable: &str, entries: &'a [T]) -> Option<&'a T> {
    entries.get(variable.strip_prefix('#')?.parse::<usize>().ok()?)
}

fn string_literal(node: &IdedExpr) -> Option<&str> {
    match &node.expr {
        Expr::Literal(LiteralValue::String(text)) => Some(text.inner()),
        _ => None,
    }
}

/// Returns the path that a node spells as `a.b` or `a['b']`, unless it starts at one of a macro's `locals`.
fn path_of(root: &IdedExpr, locals: &[&str]) -> Option<Path> {
    let mut node = root;
    let mut names = Vec::new();
    loop {
        match &node.expr {
            Expr::Ident(name) if !locals.contains(&name.as_str()) => {
                names.push(name.clone());
                names.reverse();
                return Some(Path(names));
            }
            // `has(a.b)` is parsed as a selection with `test` set. It yields a bool, so it can only be the
            // outermost node of a path.
            Expr::Select(select) if !select.test || names.is_empty() => {
                names.push(select.field.clone());
                node = &select.operand;
            }
            Expr::Call(call) if call.func_name == operators::INDEX => {
                names.push(string_literal(call.args.get(1)?)?.to_owned());
                node = call.args.first()?;
            }
            _ => return None,
        }
    }
}

/// Replaces each path with a numbered variable, and rejects the constructs outside the subset.
fn extract_paths(
    node: &mut IdedExpr,
    locals: &[&str],
    depth: u16,
    paths: &mut Vec<Path>,
) -> Result<(), Error> {
    if depth > DEPTH_MAX {
        return Err(Error::TooDeep);
    }

    if let Some(path) = path_of(node, locals) {
        let number = paths.iter().position(|known| *known == path).unwrap_or(paths.len());
        if number == paths.len() {
            paths.push(path);
        }

        let is_test = matches!(&node.expr, Expr::Select(select) if select.test);
        node.expr = Expr::Ident(format!("{}{number}", if is_test { '?' } else { '#' }));
        return Ok(());
    }

    let mut visit = |child: &mut IdedExpr, locals: &[&str]| extract_paths(child, locals, depth + 1, paths);
    let unsupported = |what: &str| Err(Error::Unsupported(what.to_owned()));
    match &mut node.expr {
        Expr::Ident(_) | Expr::Literal(_) => Ok(()),
        Expr::Call(call) => {
            check::Function::named(&call.func_name)?;
            if let Some(target) = call.target.as_deref_mut() {
                visit(target, locals)?;
            }
            call.args.iter_mut().try_for_each(|child| visit(child, locals))
        }
        Expr::List(list) => list.elements.iter_mut().try_for_each(|child| visit(child, locals)),
        Expr::Comprehension(_) if !locals.is_empty() => unsupported("a macro inside another macro"),
        // Macros are parsed as folds. The accumulator of `all`, `exists` and `exists_one` starts as a
        // literal, and that of `map` and `filter` as a list.
        Expr::Comprehension(fold) if matches!(fold.accu_init.expr, Expr::Literal(_)) => {
            visit(&mut fold.iter_range, locals)?;
            visit(&mut fold.loop_step, &[&fold.iter_var, &fold.accu_var])
        }
        Expr::Comprehension(_) => unsupported("building a list with `map` or `filter`"),
        Expr::Select(_) => unsupported("selecting a field of a computed value"),
        Expr::Map(_) | Expr::Struct(_) | Expr::Unspecified => unsupported("a map or message literal"),
    }
}

/// Adds the cost of a node to `cost`, and returns the size of its value. Both are upper bounds up to a constant
/// factor, because every supported function is linear in the size of its arguments.
fn estimate(node: &IdedExpr, sizes: &[u64], cost: &mut u64) -> u64 {
    let size = match &node.expr {
        Expr::Ident(name) => entry_for(name, sizes).copied().unwrap_or(VALUE_COST),
        Expr::Call(call) => {
            let operands = call.target.as_deref().into_iter().chain(&call.args);
            VALUE_COST + operands.map(|operand| estimate(operand, sizes, cost)).sum::<u64>()
        }
        Expr::List(list) => {
            VALUE_COST + list.elements.iter().map(|item| estimate(item, sizes, cost)).sum::<u64>()
        }
        Expr::Comprehension(fold) => {
            // The body is estimated as if its item had the minimum size. To make up for that, the number of
            // iterations is derived from the list's size in bytes, so a large item counts as several.
            let iterations = estimate(&fold.iter_range, sizes, cost) / VALUE_COST;
            let mut each = 0;
            estimate(&fold.loop_step, sizes, &mut each);
            *cost = cost.saturating_add(iterations.saturating_mul(each));
            VALUE_COST
        }
        _ => VALUE_COST + string_literal(node).map_or(0, |text| text.len() as u64),
    };

    *cost = cost.saturating_add(size);
    size
}
