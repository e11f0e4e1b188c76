//! Judges one moment of a cluster: its limits, its guarantees and its preemptions.

use std::collections::BTreeSet;

use crate::Report;
use crate::model::{ALL, Amounts, Kind, MEMORY_MAX, Model, ON_NODES, Party, TASKS, UNLIMITED, Work, sum};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Running {
    pub(crate) work: usize,
    pub(crate) node: usize,
    /// The tick at which it finishes.
    pub(crate) ends: u64,
}

/// The next task or gang of some work.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Waiting {
    pub(crate) work: usize,
    pub(crate) tasks: u64,
    pub(crate) has_reservation: bool,
}

#[derive(Clone)]
pub(crate) struct Moment<'a> {
    pub(crate) model: &'a Model,
    pub(crate) running: Vec<Running>,
    pub(crate) waiting: Vec<Waiting>,
    /// The work that has lost a task to preemption.
    pub(crate) preempted: &'a BTreeSet<usize>,
}

impl<'a> Moment<'a> {
    fn work(&self, work: usize) -> &'a Work {
        &self.model.work[work]
    }

    fn used_by(&self, party: Party) -> Amounts {
        let all = self.running.iter().map(|task| self.work(task.work));
        sum(all.filter(|work| self.model.contains(party, work.tenant)).map(|work| work.request))
    }

    fn used_on(&self, node: usize) -> Amounts {
        sum(self.running.iter().filter(|task| task.node == node).map(|task| self.work(task.work).request))
    }

    fn demand(&self, waiting: Waiting) -> Amounts {
        self.work(waiting.work).request.map(|amount| amount * waiting.tasks)
    }

    /// Returns the resources of which a node would have too little with `extra` on it.
    fn short_on(&self, node: usize, extra: Amounts) -> Vec<usize> {
        let used = self.used_on(node);
        let capacity = self.model.nodes[node].capacity;
        ON_NODES
            .into_iter()
            .filter(|&resource| used[resource] + extra[resource] > capacity[resource])
            .collect()
    }

    /// Returns the resources whose limit a tenant's subtree would exceed with `extra`.
    fn over_limit(&self, tenant: usize, extra: Amounts) -> Vec<usize> {
        let used = self.used_by(Party::Tree(tenant));
        let limit = self.model.tenants[tenant].limit;
        ALL.into_iter().filter(|&resource| used[resource] + extra[resource] > limit[resource]).collect()
    }

    pub(crate) fn is_within_limits(&self, waiting: Waiting) -> bool {
        let mut path = self.model.path(self.work(waiting.work).tenant);
        path.all(|tenant| self.over_limit(tenant, self.demand(waiting)).is_empty())
    }

    /// Returns whether other waiting work may reserve a part of a limit that this work needs.
    pub(crate) fn competes_for_limit(&self, waiting: Waiting) -> bool {
        let path = self.model.path(self.work(waiting.work).tenant);
        let mut limited = path.filter(|tenant| self.model.tenants[*tenant].limit != [UNLIMITED; 5]);
        limited.any(|tenant| {
            let mut others = self.waiting.iter().filter(|other| other.work != waiting.work);
            others.any(|other| self.model.contains(Party::Tree(tenant), self.work(other.work).tenant))
        })
    }

    fn covers(&self, party: Party, demand: Amounts, resource: usize) -> bool {
        self.used_by(party)[resource] + demand[resource] <= self.model.guarantee(party)[resource]
    }

    /// Returns whether a party's guarantee covers some of the requested resources. Less than that never has precedence.
    fn covers_any(&self, party: Party, demand: Amounts) -> bool {
        ALL.into_iter().any(|resource| demand[resource] > 0 && self.covers(party, demand, resource))
    }

    /// Returns whether a party's guarantee covers all requested resources that it names. More than that is never needed.
    fn covers_named(&self, party: Party, demand: Amounts) -> bool {
        let guarantee = self.model.guarantee(party);
        let mut named =
            ON_NODES.into_iter().filter(|&resource| demand[resource] > 0 && guarantee[resource] > 0);
        self.covers_any(party, demand) && named.all(|resource| self.covers(party, demand, resource))
    }

    fn borrows(&self, tenant: usize, rival: usize, resource: usize) -> bool {
        let exceeds = |party: &Party| self.used_by(*party)[resource] > self.model.guarantee(*party)[resource];
        tenant != rival && self.model.side(tenant, rival).iter().all(exceeds)
    }

    pub(crate) fn check_limits(&self, report: &mut Report) {
        for tenant in 0..self.model.tenants.len() {
            if !self.over_limit(tenant, [0; 5]).is_empty() {
                report.violate(format!("limit: t{tenant} uses {:?}", self.used_by(Party::Tree(tenant))));
            }
        }
        for node in 0..self.model.nodes.len() {
            if !self.short_on(node, [0; 5]).is_empty() {
                report.violate(format!("limit: node {node} holds {:?}", self.used_on(node)));
            }
        }

        let mut occupied = BTreeSet::new();
        for task in &self.running {
            let work = self.work(task.work);
            let is_first = occupied.insert((task.work, task.node));
            if !self.model.is_eligible(work, &self.model.nodes[task.node]) || (work.is_distinct && !is_first)
            {
                report.violate(format!("limit: w{} must not run on node {}", task.work, task.node));
            }
        }
    }

    /// Checks that the victim borrows at this moment, and that the preemptor is within a guarantee once all victims are gone.
    pub(crate) fn check_preemption(
        &self,
        after: &Moment<'_>,
        waiting: Waiting,
        victim: usize,
        report: &mut Report,
    ) {
        let tenant = self.work(waiting.work).tenant;
        let lost = self.work(victim);
        report.count(match lost.kind {
            Kind::Array => "victim",
            Kind::Gang => "gang as victim",
            Kind::Service => "service as victim",
        });

        let side = self.model.side(tenant, lost.tenant);
        match side.iter().find(|party| after.covers_any(**party, self.demand(waiting))) {
            None => report.violate(format!("preemption: w{} is not within a guarantee", waiting.work)),
            Some(Party::Tree(_)) => report.count("ancestor's guarantee"),
            Some(Party::Own(_)) => {}
        }

        let mut held = ALL.into_iter().filter(|&resource| resource != TASKS && lost.request[resource] > 0);
        if !held.any(|resource| self.borrows(lost.tenant, tenant, resource)) {
            report.violate(format!("preemption: the victim w{victim} does not borrow"));
        }
    }

    /// Returns the waiting work that is within a guarantee, and for which the checker finds room.
    pub(crate) fn owed(&self) -> Vec<Waiting> {
        // Guaranteed work may have to wait for the reservation of other guaranteed work.
        let has_precedence = |other: &Waiting| {
            let parties = self.model.parties(self.work(other.work).tenant);
            other.has_reservation && parties.iter().any(|party| self.covers_any(*party, self.demand(*other)))
        };

        let is_ahead =
            |other: &Waiting, waiting: &Waiting| other.has_reservation && self.binds(*other, *waiting);
        let is_owed = |waiting: &Waiting| {
            let mut others = self.waiting.iter().filter(|other| other.work != waiting.work);
            !others.any(|other| has_precedence(other) || is_ahead(other, waiting)) && self.can_claim(*waiting)
        };
        self.waiting.iter().copied().filter(is_owed).collect()
    }

    /// Returns whether the reservation of some work prevails over the guarantees of other work.
    fn binds(&self, reserving: Waiting, waiting: Waiting) -> bool {
        let [theirs, ours] = [reserving, waiting].map(|waiting| self.work(waiting.work));
        let is_covered = |party| self.covers_named(party, self.demand(waiting));

        // A guarantee counts only against those outside it.
        if theirs.tenant != ours.tenant {
            return !self.model.side(ours.tenant, theirs.tenant).into_iter().any(is_covered);
        }

        // Within a tenant, a higher priority prevails, and so does an equal one that fits the guarantee by itself.
        let own = Party::Own(ours.tenant);
        let idle = Moment { running: Vec::new(), ..self.clone() };
        let fits_alone = idle.covers_any(own, self.demand(reserving));
        !is_covered(own)
            || theirs.priority > ours.priority
            || (theirs.priority == ours.priority && fits_alone)
    }

    /// Returns whether work fits into the free capacity, and within its limits.
    pub(crate) fn fits(&self, waiting: Waiting) -> bool {
        let work = self.work(waiting.work);
        let mut after = self.clone();
        for _ in 0..waiting.tasks {
            let mut nodes = after.open_nodes(waiting.work).into_iter();
            let Some(node) = nodes.find(|node| after.short_on(*node, work.request).is_empty()) else {
                return false;
            };
            after.running.push(Running { work: waiting.work, node, ends: 0 });
        }
        self.is_within_limits(waiting)
    }

    fn open_nodes(&self, position: usize) -> Vec<usize> {
        let work = self.work(position);
        let is_taken = |node| self.running.iter().any(|task| task.work == position && task.node == node);
        (0..self.model.nodes.len())
            .filter(|&node| self.model.is_eligible(work, &self.model.nodes[node]))
            .filter(|&node| !(work.is_distinct && is_taken(node)))
            .collect()
    }

    /// Looks for a way to start work by right of a guarantee. The search is greedy, so it can miss one, but invents none.
    fn can_claim(&self, waiting: Waiting) -> bool {
        let tenant = self.work(waiting.work).tenant;
        let mut after = self.clone();
        for _ in 0..waiting.tasks {
            let mut nodes = after.open_nodes(waiting.work).into_iter();
            let Some(next) = nodes.find_map(|node| self.claim_node(&after, waiting, node)) else {
                return false;
            };
            after = next;
        }

        for owner in self.model.path(tenant) {
            let short = after.over_limit(owner, [0; 5]);
            let is_inside =
                |task: &Running| self.model.contains(Party::Tree(owner), self.work(task.work).tenant);
            while !after.over_limit(owner, [0; 5]).is_empty() {
                if !self.evict(&mut after, waiting, &short, is_inside) {
                    return false;
                }
            }
        }

        // Without victims, it is not known whom the work competes with, so the guarantee must hold against everybody.
        let has_victims = !after.running.starts_with(&self.running);
        let parties = self.model.parties(tenant);
        has_victims || parties.iter().all(|party| self.covers_named(*party, self.demand(waiting)))
    }

    /// Puts one task on a node, if evicting borrowers makes room for it.
    fn claim_node(&self, before: &Moment<'a>, waiting: Waiting, node: usize) -> Option<Moment<'a>> {
        let work = self.work(waiting.work);

        // A resource that is not guaranteed must be plentiful, which it is if all waiting work could have it at once, and no limit is in the way.
        let wanted = sum(self.waiting.iter().map(|other| self.demand(*other)));
        let parties = self.model.parties(work.tenant);
        let is_named = |resource: usize| {
            let mut guarantees = parties.iter().map(|party| self.model.guarantee(*party));
            guarantees.all(|guarantee| guarantee == [0; 5] || guarantee[resource] > 0)
        };
        let over_limits =
            self.model.path(work.tenant).flat_map(|owner| self.over_limit(owner, self.demand(waiting)));
        let mut scarce = self.short_on(node, wanted).into_iter().chain(over_limits);
        if scarce.any(|resource| work.request[resource] > 0 && !is_named(resource)) {
            return None;
        }

        let short = before.short_on(node, work.request);
        let mut after = before.clone();
        while !after.short_on(node, work.request).is_empty() {
            if !self.evict(&mut after, waiting, &short, |task| task.node == node) {
                return None;
            }
        }
        after.running.push(Running { work: waiting.work, node, ends: 0 });
        Some(after)
    }

    /// Removes a task or gang that borrows all `short` resources from a party whose guarantee covers the waiting work.
    fn evict(
        &self,
        after: &mut Moment<'a>,
        waiting: Waiting,
        short: &[usize],
        helps: impl Fn(&Running) -> bool,
    ) -> bool {
        let tenant = self.work(waiting.work).tenant;
        let demand = self.demand(waiting);

        // The guide's one exception, without which preemption might not end: a task that was preempted before is never
        // preempted for another such task that would borrow a resource guaranteed to others.
        let guaranteed = sum(self.model.tenants.iter().map(|tenant| tenant.guarantee));
        let may_cause_cycle = |party| {
            let takes_from_others = |&resource: &usize| {
                demand[resource] > 0
                    && !self.covers(party, demand, resource)
                    && guaranteed[resource] > self.model.guarantee(party)[resource]
            };
            self.preempted.contains(&waiting.work) && ON_NODES.iter().any(takes_from_others)
        };

        // A resource whose limit the work would exceed is short on every node.
        let limited = self.model.path(tenant).flat_map(|owner| self.over_limit(owner, demand));
        let limited: Vec<usize> = limited.filter(|resource| *resource != TASKS).collect();

        let is_victim = |task: &Running| {
            let lost = self.work(task.work);
            let Some(&party) = self.model.side(tenant, lost.tenant).last() else { return false };
            let is_claimed = |&resource: &usize| {
                lost.request[resource] > 0
                    && self.covers(party, demand, resource)
                    && after.borrows(lost.tenant, tenant, resource)
            };
            let is_spared = may_cause_cycle(party) && self.preempted.contains(&task.work);
            let is_covered = self.covers_named(party, demand)
                && limited.iter().all(|resource| self.covers(party, demand, *resource));
            helps(task) && !is_spared && is_covered && short.iter().all(is_claimed)
        };
        let Some(at) = after.running.iter().position(is_victim) else { return false };

        let victim = after.running.remove(at);
        if self.work(victim.work).kind == Kind::Gang {
            after.running.retain(|task| task.work != victim.work);
        }
        true
    }

    /// Counts what waiting work is up against, before the planner has seen it.
    pub(crate) fn count_obstacles(&self, report: &mut Report) {
        if self.waiting.iter().any(|waiting| !self.is_within_limits(*waiting)) {
            report.count("at a limit");
        }
        for waiting in self.owed().into_iter().filter(|waiting| !self.fits(*waiting)) {
            report.count(if self.is_within_limits(waiting) { "owed" } else { "owed a shared limit" });

            let mut path = self.model.path(self.work(waiting.work).tenant);
            if path.any(|tenant| self.over_limit(tenant, self.demand(waiting)) == [MEMORY_MAX]) {
                report.count("owed what a sibling may burst");
            }
        }
    }
}
