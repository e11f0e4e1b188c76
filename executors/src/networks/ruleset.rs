//! Sets of iptables rules that are compared with the host's and replaced as a whole.
//!
//! `iptables-save` does not print a rule as it was written, so each rule has a comment that identifies it: the tag of its
//! set, followed by a checksum of its text.

use std::collections::{BTreeMap, BTreeSet};

use berth_types::encoding::hash;

use super::{Error, run_tool};

/// Starts the names of the chains that Berth creates.
const CHAIN_PREFIX: &str = "BERTH";

/// The rules that are installed, for IPv4 or IPv6.
#[derive(Debug)]
pub(super) struct Installed {
    /// `iptables` or `ip6tables`.
    program: &'static str,
    /// The output of `iptables-save`.
    text: String,
}

#[derive(Debug)]
pub(super) struct Ruleset {
    tag: String,
    /// In the order of evaluation.
    rules: Vec<Rule>,
}

#[derive(Debug)]
struct Rule {
    table: &'static str,
    chain: &'static str,
    position: Position,
    comment: String,
    text: String,
}

/// Where a rule goes, relative to the rules of others in its chain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Position {
    First,
    Last,
}

impl Installed {
    pub(super) fn read(program: &'static str) -> Result<Installed, Error> {
        Ok(Installed { program, text: run_tool(&format!("{program}-save"), &[], "")? })
    }

    /// Returns each line with the name of its table.
    fn lines(&self) -> impl Iterator<Item = (&str, &str)> {
        self.text.lines().scan("", |table, line| {
            *table = line.strip_prefix('*').unwrap_or(table);
            Some((*table, line))
        })
    }

    pub(super) fn has_chain(&self, table: &str, chain: &str) -> bool {
        let declaration = format!(":{chain} ");
        self.lines().any(|(found, line)| found == table && line.starts_with(&declaration))
    }

    pub(super) fn has_rule_ending_with(&self, text: &str) -> bool {
        self.text.lines().any(|line| line.ends_with(text))
    }

    /// Removes the rules of all agents, and their chains.
    pub(super) fn remove_all(&self) -> Result<(), Error> {
        let mut commands: BTreeMap<&str, Vec<String>> = BTreeMap::new();
        for (table, _, text) in self.with_tag(is_berth_tag) {
            commands.entry(table).or_default().push(format!("-D {text}\n"));
        }

        // A chain stays if the operator's own rules are in it or lead to it.
        let own_rules = BTreeSet::from_iter(self.with_tag(is_berth_tag).map(|(.., text)| text));
        let all_rules = self.text.lines().filter_map(|line| line.strip_prefix("-A "));
        let foreign_words: BTreeSet<&str> =
            all_rules.filter(|text| !own_rules.contains(text)).flat_map(|text| text.split(' ')).collect();
        for (table, line) in self.lines() {
            let Some((chain, _)) = line.strip_prefix(':').and_then(|rest| rest.split_once(' ')) else {
                continue;
            };
            if chain.starts_with(CHAIN_PREFIX) && !foreign_words.contains(chain) {
                commands.entry(table).or_default().push(format!("-X {chain}\n"));
            }
        }

        let script = commands.iter().map(|(table, lines)| format!("*{table}\n{}COMMIT\n", lines.concat()));
        self.restore(&Vec::from_iter(script).concat())
    }

    /// Runs a script of `iptables-restore`, which changes each table atomically.
    fn restore(&self, script: &str) -> Result<(), Error> {
        if script.is_empty() {
            return Ok(());
        }

        run_tool(&format!("{}-restore", self.program), &["--noflush", "-w"], script).map(drop)
    }

    fn tagged<'a>(&'a self, tag: &'a str) -> impl Iterator<Item = (&'a str, &'a str, &'a str)> {
        self.with_tag(move |found| found == tag)
    }

    /// Returns the table, the comment and the text of each rule whose tag is selected. The text starts with the chain.
    fn with_tag(&self, is_selected: impl Fn(&str) -> bool) -> impl Iterator<Item = (&str, &str, &str)> {
        self.lines().filter_map(move |(table, line)| {
            let rule = line.strip_prefix("-A ")?;
            let (_, rest) = line.split_once(" --comment ")?;
            let comment = rest.split(' ').next()?.trim_matches('"');
            let (tag, checksum) = comment.rsplit_once(':')?;
            let has_checksum = checksum.len() == 8 && checksum.bytes().all(|byte| byte.is_ascii_hexdigit());
            (has_checksum && is_selected(tag)).then_some((table, comment, rule))
        })
    }
}

fn is_berth_tag(tag: &str) -> bool {
    tag.starts_with("berth")
}

impl Ruleset {
    pub(super) fn new(tag: String) -> Ruleset {
        Ruleset { tag, rules: Vec::new() }
    }

    /// Adds a rule, which is evaluated after those that were added to its chain before.
    pub(super) fn add(&mut self, table: &'static str, chain: &'static str, position: Position, text: &str) {
        let comment = format!("{}:{:08x}", self.tag, hash::checksum(&(chain, text)).below(1 << 32));
        self.rules.push(Rule { table, chain, position, comment, text: text.to_owned() });
    }

    /// Returns true if exactly these rules have the set's tag, in this order within each chain.
    pub(super) fn is_installed(&self, installed: &Installed) -> bool {
        let chain_of = |text: &'_ str| text.split(' ').next().unwrap_or_default().to_owned();
        let found =
            installed.tagged(&self.tag).map(|(table, comment, text)| ((table, chain_of(text)), comment));
        let wanted =
            self.rules.iter().map(|rule| ((rule.table, rule.chain.to_owned()), rule.comment.as_str()));

        // A stable sort by table and chain keeps the order within each chain.
        let mut found = Vec::from_iter(found);
        let mut wanted = Vec::from_iter(wanted);
        found.sort_by(|(one, _), (other, _)| one.cmp(other));
        wanted.sort_by(|(one, _), (other, _)| one.cmp(other));
        found == wanted
    }

    /// Replaces the rules that have the set's tag, atomically within each table. Creates the chains that are missing.
    pub(super) fn install(&self, installed: &Installed) -> Result<(), Error> {
        installed.restore(&self.script(installed))
    }

    /// Returns the input for `iptables-restore`.
    fn script(&self, installed: &Installed) -> String {
        let old_tables = installed.tagged(&self.tag).map(|(table, ..)| table);
        let tables: BTreeSet<&str> = old_tables.chain(self.rules.iter().map(|rule| rule.table)).collect();

        let mut script = String::new();
        for table in tables {
            let rules = || self.rules.iter().filter(|rule| rule.table == table);
            let at = |position| rules().filter(move |rule| rule.position == position);
            let line = |action, rule: &Rule| {
                format!("{action} {} -m comment --comment {} {}\n", rule.chain, rule.comment, rule.text)
            };

            let chains: BTreeSet<&str> = rules().map(|rule| rule.chain).collect();
            let missing = chains
                .iter()
                .filter(|chain| chain.starts_with(CHAIN_PREFIX) && !installed.has_chain(table, chain));
            let old = installed.tagged(&self.tag).filter(|(found, ..)| *found == table);

            script.push_str(&format!("*{table}\n"));
            script.extend(missing.map(|chain| format!("-N {chain}\n")));
            script.extend(old.map(|(_, _, text)| format!("-D {text}\n")));
            // `-I` inserts at the top of a chain, so the last rule goes first.
            script.extend(at(Position::First).rev().map(|rule| line("-I", rule)));
            script.extend(at(Position::Last).map(|rule| line("-A", rule)));
            script.push_str("COMMIT\n");
        }
        script
    }
}
