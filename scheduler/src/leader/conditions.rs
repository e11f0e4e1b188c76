//! Each tenant's share of the leader's time for evaluating the `if` of tasks. A tenant that exceeds its share
//! has its conditional tasks start late. Costs are in bytes processed, each of which takes a few nanoseconds.

use berth_state::{State, conditions};
use berth_types::command::ConditionResult;
use berth_types::id::TenantHandle;
use berth_types::time::Millis;

use crate::shared_rate::{RateLimit, WorkShares};

const LIMIT: RateLimit = RateLimit { per_second: 32 << 20, burst: 32 << 20 };
/// Once a command's conditions have cost this much, the remaining ones wait for the next command.
const PER_COMMAND_MAX: u64 = 4 << 20;
/// The cost of any result, which also limits a command to 1,024 of them.
const RESULT_COST: u64 = 4 << 10;

#[derive(Debug)]
pub(super) struct ConditionEvaluator {
    shares: WorkShares,
}

impl Default for ConditionEvaluator {
    fn default() -> ConditionEvaluator {
        ConditionEvaluator { shares: WorkShares::new(LIMIT) }
    }
}

impl ConditionEvaluator {
    /// Returns the results for one command, serving the tenants that have used the least first. `now` is monotonic.
    pub(super) fn evaluate(&mut self, state: &State, now: Millis) -> Vec<ConditionResult> {
        let mut tenants: Vec<TenantHandle> = conditions::tenants(state).collect();
        tenants.sort_by_cached_key(|tenant| self.shares.usage(state, *tenant, now));

        let mut results = Vec::new();
        let mut spent = 0;
        for tenant in tenants {
            let mut pending = conditions::evaluate(state, tenant, berth_calendar::format_date);
            while spent < PER_COMMAND_MAX
                && !self.shares.is_over(state, tenant, now)
                && let Some((result, cost)) = pending.next()
            {
                results.push(result);
                spent += RESULT_COST + cost;
                self.shares.charge(state, tenant, RESULT_COST + cost, now);
            }
        }
        results
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use berth_state::forecast::simulate;
    use berth_types::command::{Command, Submit, TenantInTree, Verdict};
    use berth_types::fixtures::{test_job, test_task};
    use berth_types::id::RequestId;
    use berth_types::job_spec::{Count, JobSpec, Predicate, TaskSpec};
    use berth_types::time::Timestamp;

    use super::*;

    #[test]
    fn expensive_conditions_delay_only_their_own_tenant() {
        check_isolation(["evil", "good"].map(TenantInTree::new).into());
    }

    #[test]
    fn expensive_conditions_delay_no_sibling() {
        let child = |name| TenantInTree { parent: "top".into(), ..TenantInTree::new(name) };
        check_isolation(vec![TenantInTree::new("top"), child("evil"), child("good")]);
    }

    fn check_isolation(tenants: Vec<TenantInTree>) {
        let mut state = State::new();
        let mut evaluator = ConditionEvaluator::default();
        simulate(&mut state, Command::replace_tenants(tenants, false), Timestamp(1));

        // Parsing is charged by length, so padding makes a condition expensive. This one is evaluated for
        // each of the 100 tasks, whereas `true` is evaluated once for the whole array.
        let expensive_false = format!("{:1000}", "task.index < 0");
        for (tenant, text) in [("evil", expensive_false), ("good", "true".into())] {
            let mut task = TaskSpec { count: Count::Fixed(100), ..test_task("a", &[]) };
            task.flow.condition = Some(Predicate::parse(&text).unwrap());
            let spec = Some(Arc::new(JobSpec { tenant: tenant.into(), ..test_job("j", vec![task]) }));
            let submit = Submit {
                tenant: tenant.into(),
                job: "j".into(),
                spec,
                start: Some(RequestId(1)),
                ..Submit::default()
            };
            simulate(&mut state, Command::Submit(submit), Timestamp(1));
        }

        // `True` is a result of `good`, and `False` one of `evil`. The results are never applied, so the same
        // conditions stay pending, and each call charges the tenants' shares again.
        let mut evaluate_at = |now| {
            Vec::from_iter(evaluator.evaluate(&state, Millis(now)).into_iter().map(|result| result.verdict))
        };
        assert!(evaluate_at(0).len() < 100, "the conditions of `evil` do not fit in one command");

        // Use up the share of `evil` while the clock stands still.
        for _ in 0..10 {
            let verdicts = evaluate_at(0);
            assert_eq!(verdicts[0], Verdict::True, "`good` has used less, so it goes first");
        }

        assert_eq!(evaluate_at(0), [Verdict::True], "only `good` has some of its share left");
        assert!(evaluate_at(1_000).contains(&Verdict::False), "the share is restored over time");
    }
}
