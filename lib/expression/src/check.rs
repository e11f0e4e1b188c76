//! Type checking. Unchecked CEL treats values of different types as unequal, so that `rows == 0` would be silently
//! false for the string `"0"`.
//!
//! CEL is the Common Expression Language, in which a task's `if` is written. The caller declares the type of
//! each path, such as `params.full`, and the checker infers the other types from the leaves up. The parser
//! has replaced path N with the variable `#N`, and `has(path)` with `?N`.
//!
//! `Choice`, `Date` and `Range` behave as plain strings and ints. They only serve to reject a comparison with
//! an impossible literal, such as a misspelled choice.

use std::ops::RangeInclusive;

use cel::IdedExpr;
use cel::common::ast::{CallExpr, Expr, LiteralValue, operators};
use jiff::civil::Date;

use crate::{Error, Expression, entry_for, string_literal};

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Type {
    Bool,
    Int,
    Double,
    String,
    /// A string with one of these values.
    Choice(Vec<String>),
    /// A string such as `2026-01-31`.
    Date,
    /// An int in this range.
    Range(RangeInclusive<i64>),
    List(Box<Type>),
}

impl Type {
    fn name(&self) -> String {
        match self {
            Type::Bool => "bool".to_owned(),
            Type::Int | Type::Range(_) => "int".to_owned(),
            Type::Double => "double".to_owned(),
            Type::String | Type::Choice(_) | Type::Date => "string".to_owned(),
            Type::List(item) => format!("list({})", item.name()),
        }
    }

    /// Returns an error message if `node` is a literal that no value of this type equals.
    fn literal_error(&self, node: &IdedExpr) -> Option<String> {
        match (self, &node.expr) {
            (Type::Choice(choices), _) => {
                let text = string_literal(node)?;
                if choices.iter().any(|choice| choice == text) {
                    return None;
                }
                Some(format!("`{text}` is not one of {}", choices.join(", ")))
            }
            (Type::Date, _) => {
                // Dates are compared as strings, so only the canonical notation can match.
                let text = string_literal(node)?;
                if text.parse::<Date>().is_ok_and(|date| date.to_string() == text) {
                    return None;
                }
                Some(format!("`{text}` is not a date such as `2026-01-31`"))
            }
            (Type::Range(range), Expr::Literal(LiteralValue::Int(number))) => {
                let number: i64 = *number.inner();
                if range.contains(&number) {
                    return None;
                }
                Some(format!("{number} is not between {} and {}", range.start(), range.end()))
            }
            _ => None,
        }
    }

    fn converts_to(&self, target: &Type) -> bool {
        match (self, target) {
            (Type::List(_), _) => false,
            (Type::String, _) | (_, Type::String) => true,
            _ => self.is_comparable_to(target),
        }
    }

    fn is_number(&self) -> bool {
        matches!(self, Type::Int | Type::Double)
    }

    fn is_comparable_to(&self, other: &Type) -> bool {
        self == other || (self.is_number() && other.is_number())
    }
}

/// The supported operators and functions, grouped by signature.
pub(crate) enum Function {
    Logic,
    Equality,
    Order,
    Add,
    Arithmetic,
    Remainder,
    Conditional,
    In,
    Index,
    Size,
    Search,
    Convert(Type),
}

impl Function {
    pub(crate) fn named(name: &str) -> Result<Function, Error> {
        use operators as op;
        Ok(match name {
            op::LOGICAL_AND | op::LOGICAL_OR | op::LOGICAL_NOT => Function::Logic,
            op::EQUALS | op::NOT_EQUALS => Function::Equality,
            op::LESS | op::LESS_EQUALS | op::GREATER | op::GREATER_EQUALS => Function::Order,
            op::ADD => Function::Add,
            op::SUBSTRACT | op::MULTIPLY | op::DIVIDE | op::NEGATE => Function::Arithmetic,
            op::MODULO => Function::Remainder,
            op::CONDITIONAL => Function::Conditional,
            op::IN => Function::In,
            op::INDEX => Function::Index,
            "size" => Function::Size,
            "contains" | "startsWith" | "endsWith" => Function::Search,
            "bool" => Function::Convert(Type::Bool),
            "int" => Function::Convert(Type::Int),
            "double" => Function::Convert(Type::Double),
            "string" => Function::Convert(Type::String),
            _ => return Err(Error::UnknownFunction { name: name.to_owned(), remedy: alternative_to(name) }),
        })
    }

    /// Returns the type of the result, or `None` if the function does not accept these operands.
    fn result(&self, operands: &[Type], is_method: bool) -> Option<Type> {
        Some(match (self, operands) {
            (Function::Logic, [Type::Bool] | [Type::Bool, Type::Bool]) => Type::Bool,
            (Function::Order, [Type::List(_), ..]) => return None,
            (Function::Equality | Function::Order, [a, b]) if a.is_comparable_to(b) => Type::Bool,
            (Function::Add, [a, b]) if a == b && *a != Type::Bool => a.clone(),
            (Function::Arithmetic, [a, rest @ ..]) if a.is_number() && rest.iter().all(|b| a == b) => {
                a.clone()
            }
            (Function::Conditional, [Type::Bool, a, b]) if a == b => a.clone(),
            (Function::In, [a, Type::List(item)]) if a.is_comparable_to(item) => Type::Bool,
            (Function::Index, [Type::List(item), Type::Int]) => (**item).clone(),
            (Function::Size, [Type::String | Type::List(_)])
            | (Function::Remainder, [Type::Int, Type::Int]) => Type::Int,
            (Function::Search, [Type::String, Type::String]) if is_method => Type::Bool,
            (Function::Convert(to), [from]) if !is_method && from.converts_to(to) => to.clone(),
            _ => return None,
        })
    }
}

/// Suggests what to use instead of a function of full CEL or of GitHub Actions.
fn alternative_to(function: &str) -> &'static str {
    match function {
        "failure" => {
            "use `tasks.NAME.failed` or `trigger_rule: one_failed`, or list the task in `on_failure`"
        }
        "success" => {
            "use `tasks.NAME.succeeded`; by default, a task runs only if all of its `after` succeeded"
        }
        "always" | "cancelled" => "use `trigger_rule: all_done`, or list the task in `finally`",
        "matches" => "use `contains`, `startsWith`, `endsWith` or `in [...]`, or match the pattern in a task",
        "not" => "use `!`",
        _ => "use `has`, `size`, `contains`, `startsWith`, `endsWith`, `int`, `double`, `bool` or `string`",
    }
}

impl Expression {
    /// Checks that the expression is a bool, given the type of each of its [`paths`](Self::paths).
    ///
    /// # Errors
    /// Returns the first type error.
    pub fn check(&self, types: &[Type]) -> Result<(), Error> {
        let scope = Scope { types, locals: &[] };
        match scope.type_of(&self.root)? {
            Type::Bool => Ok(()),
            other => Err(Error::Type(format!(
                "the result has type {}, not bool; compare it with a value",
                other.name()
            ))),
        }
    }
}

struct Scope<'a> {
    types: &'a [Type],
    /// The variables of the enclosing macro.
    locals: &'a [(&'a str, Type)],
}

impl Scope<'_> {
    fn type_of(&self, node: &IdedExpr) -> Result<Type, Error> {
        Ok(match &node.expr {
            Expr::Literal(LiteralValue::Boolean(_)) => Type::Bool,
            Expr::Literal(LiteralValue::Int(_)) => Type::Int,
            Expr::Literal(LiteralValue::Double(_)) => Type::Double,
            Expr::Literal(LiteralValue::String(_)) => Type::String,
            Expr::Ident(name) => {
                let local = self.locals.iter().find(|(local, _)| local == name).map(|(_, known)| known);
                match local.or_else(|| entry_for(name, self.types)) {
                    Some(Type::Choice(_) | Type::Date) => Type::String,
                    Some(Type::Range(_)) => Type::Int,
                    Some(known) => known.clone(),
                    // The variable stands for `has(...)`.
                    None => Type::Bool,
                }
            }
            Expr::Call(call) => self.type_of_call(call)?,
            Expr::List(list) => {
                let mut types =
                    list.elements.iter().map(|item| self.type_of(item)).collect::<Result<Vec<_>, _>>()?;
                types.dedup();
                if types.len() > 1 {
                    return Err(Error::Type("the elements of a list must have the same type".to_owned()));
                }

                Type::List(Box::new(types.pop().unwrap_or(Type::String)))
            }
            // The parser expands a macro such as `list.all(x, x > 0)` to a fold, whose body sees two more
            // variables: the current item and the accumulator.
            Expr::Comprehension(fold) => {
                let Type::List(item) = self.type_of(&fold.iter_range)? else {
                    return Err(Error::Type("`all`, `exists` and `exists_one` require a list".to_owned()));
                };

                let locals = [(&*fold.iter_var, *item), (&*fold.accu_var, self.type_of(&fold.accu_init)?)];
                Scope { types: self.types, locals: &locals }.type_of(&fold.loop_step)?;
                Type::Bool
            }
            _ => return Err(Error::Unsupported("a null, bytes or unsigned literal".to_owned())),
        })
    }

    fn type_of_call(&self, call: &CallExpr) -> Result<Type, Error> {
        let function = Function::named(&call.func_name)?;
        let operands = call.target.as_deref().into_iter().chain(&call.args);
        let types = operands.map(|operand| self.type_of(operand)).collect::<Result<Vec<_>, _>>()?;

        if let (Function::Equality | Function::Order | Function::In, [left, right]) =
            (&function, &call.args[..])
        {
            self.check_literals(left, right)?;
            self.check_literals(right, left)?;
            if let (Function::Order, [Type::String, Type::String]) = (&function, &types[..]) {
                self.check_string_order([left, right])?;
            }
        }

        function.result(&types, call.target.is_some()).ok_or_else(|| {
            let remedy = match function {
                Function::Convert(_) => "use a comparison such as `x != 0`, or `x ? 1 : 0`",
                Function::Remainder => "convert both values with `int`",
                Function::Search => "call it on a string, as in `x.contains('a')`; for a list, use `in`",
                _ => "convert a value with `int`, `double`, `bool` or `string`",
            };
            Error::Type(format!(
                "cannot apply `{}` to ({}); {remedy}",
                call.func_name.replace(['_', '@'], ""),
                types.iter().map(Type::name).collect::<Vec<_>>().join(", ")
            ))
        })
    }

    /// Returns the declared type of a node that is a path.
    fn declared_type(&self, node: &IdedExpr) -> Option<&Type> {
        let Expr::Ident(name) = &node.expr else { return None };
        entry_for(name, self.types)
    }

    /// Rejects the comparison of a variable with a literal that it can never equal.
    fn check_literals(&self, variable: &IdedExpr, other: &IdedExpr) -> Result<(), Error> {
        let Some(declared) = self.declared_type(variable) else { return Ok(()) };
        let compared = match &other.expr {
            Expr::List(list) => &list.elements[..],
            _ => std::slice::from_ref(other),
        };

        for node in compared {
            if let Some(error) = declared.literal_error(node) {
                return Err(Error::Type(error));
            }
        }
        Ok(())
    }

    /// Rejects the ordering of strings that may both be numbers, unless each is wrapped in `string(...)`.
    fn check_string_order(&self, operands: [&IdedExpr; 2]) -> Result<(), Error> {
        let is_text = |node: &IdedExpr| {
            self.declared_type(node) == Some(&Type::Date)
                || string_literal(node).is_some_and(|text| text.trim().parse::<f64>().is_err())
        };
        let is_explicit =
            |node: &IdedExpr| matches!(&node.expr, Expr::Call(call) if call.func_name == "string");
        if operands.into_iter().any(is_text) || operands.into_iter().all(is_explicit) {
            return Ok(());
        }

        Err(Error::Type(
            "strings are ordered alphabetically, so '9' > '10'; compare numbers as in `int(x) > 10`, or text as in \
             `string(x) > string(y)`"
                .to_owned(),
        ))
    }
}
