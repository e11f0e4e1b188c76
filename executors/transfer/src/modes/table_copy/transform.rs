//! Row transformations: columns are looked up, masked, dropped, renamed and added, in this order.

use std::collections::HashMap;
use std::io::{BufRead, Read};

use crate::error::Error;
use crate::spec::options::Changes;
use crate::table::column::{Column, Kind};
use crate::table::rows::{self, Made, Reader, Row};

/// The values of a lookup, by those of its column.
pub(super) type Known = HashMap<String, Row>;

/// Where the values of a column come from.
#[derive(Debug, Clone, PartialEq, Eq)]
enum From {
    Column(usize),
    Masked(usize),
    /// The value in this place of what the lookup of this number knows, by the column.
    Lookup(usize, usize, usize),
    Fixed(String),
}

impl Changes {
    /// The name that a column has afterwards.
    pub(super) fn renamed<'a>(&'a self, name: &'a str) -> &'a str {
        self.rename.iter().find(|(old, _)| old == name).map_or(name, |(_, new)| new)
    }

    fn plan(&self, names: &[String]) -> Result<Vec<(String, From)>, Error> {
        let mut plan: Vec<(String, From)> =
            names.iter().enumerate().map(|(at, name)| (name.clone(), From::Column(at))).collect();
        let find = |plan: &[(String, From)], name: &str| {
            let missing = || {
                let known = plan.iter().map(|(name, _)| name.as_str()).collect::<Vec<_>>().join(", ");
                Error::invalid(format!("there is no column `{name}`: there are {known}"))
            };
            plan.iter().position(|(known, _)| known == name).ok_or_else(missing)
        };
        for (number, lookup) in self.lookups.iter().enumerate() {
            let by = find(&plan, &lookup.by)?;
            let taken = lookup.take.iter().enumerate();
            plan.extend(taken.map(|(at, name)| (name.clone(), From::Lookup(number, at, by))));
        }
        for name in &self.mask {
            let at = find(&plan, name)?;
            let From::Column(of) = plan[at].1 else {
                return Err(Error::invalid(format!("`{name}` is looked up, and cannot be masked")));
            };
            plan[at].1 = From::Masked(of);
        }
        for name in &self.drop {
            let at = find(&plan, name)?;
            plan.remove(at);
        }
        for (old, new) in &self.rename {
            let at = find(&plan, old)?;
            plan[at].0.clone_from(new);
        }
        plan.extend(self.add.iter().map(|(name, value)| (name.clone(), From::Fixed(value.clone()))));
        let twice =
            plan.iter().enumerate().find(|(at, (name, _))| plan[..*at].iter().any(|one| one.0 == *name));
        match twice {
            Some((_, (name, _))) => Err(Error::invalid(format!("there would be two columns `{name}`"))),
            None => Ok(plan),
        }
    }

    /// The columns of the source, if these are those of the destination.
    pub(super) fn sources(&self, columns: &[Column]) -> Vec<Column> {
        let is_made = |name: &str| {
            let looked_up = self.lookups.iter().flat_map(|lookup| &lookup.take);
            looked_up.chain(self.add.iter().map(|(name, _)| name)).any(|made| made == name)
        };
        let old = |name: &str| {
            self.rename.iter().find(|(_, new)| new == name).map_or(name, |(old, _)| old).to_owned()
        };
        let sources = columns.iter().map(|column| Column { name: old(&column.name), ..column.clone() });
        let mut sources: Vec<Column> = sources.filter(|column| !is_made(&column.name)).collect();
        for other in self.drop.iter().chain(self.lookups.iter().map(|lookup| &lookup.by)) {
            if !sources.iter().any(|column| column.name == *other) {
                sources.push(Column::text(other));
            }
        }
        sources
    }

    /// The columns as they are afterwards.
    ///
    /// # Errors
    /// There is no column of a name.
    pub(super) fn columns(&self, columns: &[Column]) -> Result<Vec<Column>, Error> {
        let names: Vec<String> = columns.iter().map(|column| column.name.clone()).collect();
        let plan = self.plan(&names)?;
        let comes = |at: usize| {
            plan.iter().any(|(_, from)| matches!(from, From::Column(of) | From::Masked(of) if *of == at))
        };
        // Without one of its columns, rows of different keys would have the same one.
        let has_key = (0..columns.len()).all(|at| columns[at].in_key.is_none() || comes(at));
        let changed = plan.into_iter().map(|(name, from)| match from {
            From::Column(at) => Column { name, ..columns[at].clone() },
            From::Masked(at) => Column { name, kind: Kind::Text(None), own: None, ..columns[at].clone() },
            From::Lookup(..) | From::Fixed(_) => Column::text(&name),
        });
        let mut changed: Vec<Column> = changed.collect();
        if !has_key {
            changed.iter_mut().for_each(|column| column.in_key = None);
        }
        Ok(changed)
    }

    /// The rows as they are afterwards. `known` has the values for each lookup.
    ///
    /// # Errors
    /// There is no column of a name, or the rows cannot be read.
    pub(super) fn apply<'a>(
        &self,
        from: impl BufRead + 'a,
        known: &'a [Known],
    ) -> Result<Box<dyn Read + 'a>, Error> {
        if self.is_empty() {
            return Ok(Box::new(from));
        }
        let mut from = Reader::new(from);
        let plan = self.plan(&from.names().map_err(Error::of_read)?)?;
        let mut is_first = true;
        Ok(Box::new(Made::new(move |text: &mut Vec<u8>| {
            if std::mem::take(&mut is_first) {
                rows::write(text, plan.iter().map(|(name, _)| Some(name.as_str())));
                return Ok(true);
            }
            let Some(row) = from.full()? else { return Ok(false) };
            let value = |at: usize| row.get(at).and_then(Option::as_deref);
            let masked: Vec<Option<String>> = plan
                .iter()
                .map(|(_, from)| match from {
                    From::Masked(at) => value(*at).map(mask),
                    _ => None,
                })
                .collect();
            let values = plan.iter().zip(&masked).map(|((_, from), masked)| match from {
                From::Column(at) => value(*at),
                From::Masked(_) => masked.as_deref(),
                From::Fixed(text) => Some(text.as_str()),
                From::Lookup(number, at, by) => known[*number].get(value(*by)?)?[*at].as_deref(),
            });
            rows::write(text, values);
            Ok(true)
        })))
    }
}

/// The same value has the same hash everywhere, so that tables can still be joined by it.
fn mask(value: &str) -> String {
    blake3::hash(value.as_bytes()).to_hex()[..32].to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::options::Lookup;

    #[test]
    fn columns_change_in_a_fixed_order() {
        let pair = |one: &str, two: &str| (one.to_owned(), two.to_owned());
        let changes = Changes {
            lookups: vec![Lookup { place: "x".into(), by: "region".into(), take: vec!["country".into()] }],
            mask: vec!["mail".into()],
            drop: vec!["region".into()],
            rename: vec![pair("cust", "name"), pair("country", "land")],
            add: vec![pair("day", "2026-01-31")],
        };
        let known = [Known::from([("1".to_owned(), vec![Some("NL".to_owned())])])];
        let text = "cust,mail,region\nAnn,a@b,1\n\"\",,2\n";
        let changed = changes.apply(text.as_bytes(), &known).unwrap();
        let hash = mask("a@b");
        assert_eq!(
            std::io::read_to_string(changed).unwrap(),
            format!("name,mail,land,day\nAnn,{hash},NL,2026-01-31\n\"\",,,2026-01-31\n")
        );
        let fault = changes.apply("a,b\n".as_bytes(), &known).err().unwrap();
        assert!(fault.text.contains("no column `region`: there are a, b"), "{fault}");
        let twice = Changes { add: vec![pair("a", "")], ..Changes::default() };
        assert!(twice.apply("a,b\n".as_bytes(), &[]).err().unwrap().text.contains("two columns"));
    }
}
