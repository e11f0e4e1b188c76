//! Weighted dominant resource fairness over the tree.

use super::*;

impl Led {
    /// The order in which a pass would serve these tenants, if each asked for one small task.
    fn order(&self, asking: &str) -> String {
        let cluster = Cluster { state: self.state().clone(), ..self.cluster };
        let mut led = Led { planner: Planner::new(&cluster.state), cluster, events: Vec::new() };
        for tenant in asking.split(' ') {
            led.submit(tenant, tasks(1, "0.001"));
        }
        let state = &led.cluster.state;
        let steps = led.planner.pass(state, 99).into_iter().map(|placed| state.step_of(placed.task).unwrap());
        let served: Vec<_> = steps.map(|step| state.tenant_of_step(state.step(step))).collect();
        assert_eq!(served, crate::placement::order_of_tenants(state));
        served.iter().map(|tenant| &*state.tenant(*tenant).name).collect::<Vec<_>>().join(" ")
    }

    fn hold_all(&mut self, held: &[(&str, &str)]) {
        for (tenant, request) in held {
            self.hold(tenant, tasks(1, request));
        }
    }
}

#[test]
fn a1_a2_a3_a4_a5_the_lowest_dominant_share_is_served_first() {
    let mut led = Led::with(&["100/100"], &["a", "b", "c", "d", "e", "f"]);
    let (a, b) = (led.hold("a", tasks(1, "5/5")), led.hold("b", tasks(3, "2/2")));
    assert_eq!(led.order("b a"), "a b", "A1");
    led.hold_all(&[("c", "1/1"), ("d", "3/1")]);
    assert_eq!(led.order("a b c d"), "c d a b", "A2");
    led.finish(a, 1);
    led.finish(b, 2);
    assert_eq!(led.order("b c d"), "c b d", "A3");
    led.hold_all(&[("e", "1/5")]);
    led.sized_node(0, "50/100", &[]);
    assert_eq!(led.order("b c d e"), "c b e d", "A4");
    led.sized_node(0, "50/200", &[]);
    led.hold_all(&[("f", "5/1"), ("c", "0/15")]);
    assert_eq!(led.order("b c d e f"), "e b d c f", "A5");
    assert_eq!(led.order("b c e f"), "e b c f", "A5, while d asks for nothing");
}

#[test]
fn a6_a8_a_share_is_divided_by_the_weight() {
    let mut led = Led::with(&["100/100"], &["a", "b weight=2", "c", "e weight=0.1"]);
    led.hold_all(&[("a", "5/5"), ("b", "6/6"), ("c", "4/4"), ("e", "1/1")]);
    assert_eq!(led.order("a b c e"), "b c a e");
}

#[test]
fn a9_equal_shares_go_to_fewer_grants_and_then_to_the_name() {
    let mut led = Led::with(&["100/100"], &["e", "d", "c", "b", "a"]);
    led.hold_all(&[("e", "3/3"), ("b", "3/3"), ("a", "3/3")]);
    led.hold("d", tasks(2, "1.5/1.5"));
    led.hold("c", tasks(3, "1/1"));
    led.set(&["c running=0"], true);
    led.set(&["c"], false);
    assert_eq!(led.order("a b c d e"), "a b e d c");
}

#[test]
fn a10_a_subtree_competes_with_all_that_it_uses() {
    let mut led = Led::with(&["100/100"], &["a", "b", "c parent=b", "d parent=b"]);
    led.hold_all(&[("a", "6/6"), ("c", "4/4"), ("d", "3/3")]);
    assert_eq!(led.order("a c d"), "a d c");
}

#[test]
fn a14_which_resource_dominates_depends_on_the_total() {
    let mut led = Led::with(&["10/100"], &["a", "b"]);
    led.hold_all(&[("a", "2/1"), ("b", "1/2")]);
    assert_eq!(led.order("a b"), "b a");
    led.sized_node(0, "100/10", &[]);
    assert_eq!(led.order("a b"), "a b");
}

#[test]
fn a19_the_example_of_the_drf_paper() {
    let mut led = Led::with(&["9/18"], &["a", "b"]);
    led.submit("a", tasks(99, "1/4"));
    led.submit("b", tasks(99, "3/1"));
    led.settle();
    assert_eq!(led.running(["a", "b"]), [3, 2]);
}

fn shares<const N: usize>(mut led: Led, asking: [&str; N], request: &str) -> [u64; N] {
    for tenant in asking {
        led.submit(tenant, tasks(999, request));
    }
    assert_eq!(led.settle(), []);
    led.running(asking)
}

#[test]
fn b3_equal_nodes_are_shared_out_by_weight() {
    let led = || Led::with(&["2/1024"; 6], &["a", "b", "two weight=2", "three weight=3"]);
    assert_eq!(shares(led(), ["a", "b"], "2/1024"), [3, 3]);
    assert_eq!(shares(led(), ["a", "two"], "2/1024"), [2, 4]);
    assert_eq!(shares(led(), ["a", "two", "three"], "2/1024"), [1, 2, 3]);
}

#[test]
fn d13_each_level_of_the_tree_is_shared_out_by_itself() {
    let tree = ["p1", "p2", "1a parent=p1", "1b parent=p1", "1c parent=p1 weight=3", "2a parent=p2"];
    assert_eq!(shares(Led::with(&["0/0/300"], &tree), ["1a", "1b", "1c", "2a"], "0/0/1"), [30, 30, 90, 150]);
}

#[test]
fn the_own_work_of_a_parent_is_one_more_child_of_weight_one() {
    let led = Led::with(&["12"], &["p weight=5", "c parent=p weight=2"]);
    assert_eq!(shares(led, ["p", "c"], "1"), [4, 8]);
}

#[test]
fn guarantees_come_first_and_the_rest_is_shared_by_weight() {
    assert_eq!(shares(Led::with(&["12"], &["a guarantee=8", "b"]), ["a", "b"], "1"), [10, 2]);
}

#[test]
fn p7_a_flood_of_one_tenant_does_not_delay_the_single_task_of_another() {
    let mut led = Led::with(&["4"; 10], &["a", "b"]);
    let flood = led.submit("a", tasks(100_000, "1"));
    led.pass(4096);
    led.submit("b", tasks(1, "1"));
    led.finish(flood, 1);
    led.pass(4096);
    assert_eq!(led.running(["a", "b"]), [39, 1]);
}
