//! Type checking. Unchecked CEL treats values of different types as unequal, so that `rows == 0` would be silently
//! false for the string `"0"`.

use cel::IdedExpr;
use cel::common::ast::{CallExpr, Expr, LiteralValue, operators};

use crate::{Error, Expression, entry_for, string_literal};

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Type {
    Bool,
    Int,
    Double,
    String,
    /// A string with one of these values.
    Choice(Vec<String>),
    List(Box<Type>),
}

impl Type {
    fn name(&self) -> String {
        match self {
            Type::Bool => "bool".to_owned(),
            Type::Int => "int".to_owned(),
            Type::Double => "double".to_owned(),
            Type::String | Type::Choice(_) => "string".to_owned(),
            Type::List(item) => format!("list({})", item.name()),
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
            op::SUBSTRACT | op::MULTIPLY | op::DIVIDE | op::MODULO | op::NEGATE => Function::Arithmetic,
            op::CONDITIONAL => Function::Conditional,
            op::IN => Function::In,
            op::INDEX => Function::Index,
            "size" => Function::Size,
            "contains" | "startsWith" | "endsWith" => Function::Search,
            "bool" => Function::Convert(Type::Bool),
            "int" => Function::Convert(Type::Int),
            "double" => Function::Convert(Type::Double),
            "string" => Function::Convert(Type::String),
            _ => return Err(Error::Unsupported(format!("the function `{name}`"))),
        })
    }

    /// Returns the type of the result, or `None` if the function does not accept these operands.
    fn result(&self, operands: &[Type], is_method: bool) -> Option<Type> {
        Some(match (self, operands) {
            (Function::Logic, [Type::Bool] | [Type::Bool, Type::Bool]) => Type::Bool,
            (Function::Order | Function::Convert(_), [Type::List(_), ..]) => return None,
            (Function::Equality | Function::Order, [a, b]) if a.is_comparable_to(b) => Type::Bool,
            (Function::Add, [a, b]) if a == b && *a != Type::Bool => a.clone(),
            (Function::Arithmetic, [a, rest @ ..]) if a.is_number() && rest.iter().all(|b| a == b) => {
                a.clone()
            }
            (Function::Conditional, [Type::Bool, a, b]) if a == b => a.clone(),
            (Function::In, [a, Type::List(item)]) if a.is_comparable_to(item) => Type::Bool,
            (Function::Index, [Type::List(item), Type::Int]) => (**item).clone(),
            (Function::Size, [Type::String | Type::List(_)]) => Type::Int,
            (Function::Search, [Type::String, Type::String]) if is_method => Type::Bool,
            (Function::Convert(to), [_]) if !is_method => to.clone(),
            _ => return None,
        })
    }
}

impl Expression {
    /// Checks that the expression is a bool, given the type of each of its [`paths`](Self::paths).
    ///
    /// # Errors
    /// Returns the first type error.
    pub fn check(&self, types: &[Type]) -> Result<(), Error> {
        match (Scope { types, locals: &[] }).type_of(&self.root)? {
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
                    Some(Type::Choice(_)) => Type::String,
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
        if let (Function::Equality | Function::In, [left, right]) = (&function, &call.args[..]) {
            self.check_choice(left, right)?;
            self.check_choice(right, left)?;
        }
        let operands = call.target.as_deref().into_iter().chain(&call.args);
        let types = operands.map(|operand| self.type_of(operand)).collect::<Result<Vec<_>, _>>()?;
        function.result(&types, call.target.is_some()).ok_or_else(|| {
            Error::Type(format!(
                "cannot apply `{}` to ({}); convert a value with `int`, `double`, `bool` or `string`",
                call.func_name.replace(['_', '@'], ""),
                types.iter().map(Type::name).collect::<Vec<_>>().join(", ")
            ))
        })
    }

    /// Rejects the comparison of a variable with a string that it can never equal.
    fn check_choice(&self, variable: &IdedExpr, other: &IdedExpr) -> Result<(), Error> {
        let Expr::Ident(name) = &variable.expr else { return Ok(()) };
        let Some(Type::Choice(choices)) = entry_for(name, self.types) else { return Ok(()) };
        let compared = match &other.expr {
            Expr::List(list) => &list.elements[..],
            _ => std::slice::from_ref(other),
        };
        match compared
            .iter()
            .filter_map(string_literal)
            .find(|text| choices.iter().all(|choice| choice != text))
        {
            Some(text) => Err(Error::Type(format!("`{text}` is not one of {}", choices.join(", ")))),
            None => Ok(()),
        }
    }
}
