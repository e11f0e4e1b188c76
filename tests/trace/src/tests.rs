use crate::baseline::{self, Algorithm};
use crate::workload::{self, Job, Workload};
use crate::{replay, report};

/// Builds a trace for four processors from the arrival, duration, size, timeout and user of each job.
fn trace(jobs: &[[i32; 5]]) -> Workload {
    let lines = jobs.iter().map(|[arrival, duration, size, timeout, user]| {
        format!("1 {arrival} -1 {duration} {size} 1.5 -1 -1 {timeout} -1 1 {user} -1 -1 -1 -1 -1 -1\n")
    });
    workload::parse(&format!("; MaxProcs: 4\n{}", lines.collect::<String>())).unwrap()
}

#[test]
fn algorithms_match_schedules_worked_out_by_hand() {
    let workload = trace(&[[0, 100, 2, 100, 1], [1, 100, 4, 100, 1], [2, 90, 1, 9000, 1], [3, 50, 1, 50, 1]]);
    for (algorithm, starts_s) in [
        (Algorithm::Fcfs, [0, 100, 200, 200]),
        (Algorithm::Easy, [0, 100, 200, 3]),
        (Algorithm::EasyExact, [0, 100, 2, 3]),
        (Algorithm::Drf, [0, 100, 2, 3]),
    ] {
        assert_eq!(baseline::run(&workload, algorithm).starts_s, starts_s);
    }
    assert_eq!(replay::run(&workload, false).unwrap().starts_s, [0, 100, 200, 3]);
}

#[test]
fn easy_gives_only_extra_nodes_to_long_jobs() {
    let workload =
        trace(&[[0, 100, 2, 100, 1], [1, 100, 3, 100, 1], [2, 9000, 1, 9000, 1], [3, 9000, 1, 9000, 1]]);
    assert_eq!(baseline::run(&workload, Algorithm::Easy).starts_s, [0, 100, 2, 200]);
}

#[test]
fn drf_serves_the_tenant_with_the_lowest_share() {
    let workload = trace(&[[0, 100, 2, -1, 1], [0, 100, 2, -1, 1], [0, 100, 2, -1, 2]]);
    let schedule = baseline::run(&workload, Algorithm::Drf);
    assert_eq!(schedule.starts_s, [0, 100, 0]);
    assert_eq!(report::utilization_percent(&workload, &schedule, |_| true), 75.0);
    assert_eq!(report::bounded_slowdown(&workload, &schedule), 4.0 / 3.0);
}

#[test]
fn preempted_work_is_lost() {
    let workload = trace(&[[0, 100, 2, -1, 1], [1, 100, 2, -1, 1], [11, 20, 2, -1, 2]]);
    let schedule = replay::run(&workload, true).unwrap();
    assert_eq!((schedule.starts_s, schedule.lost_work), (vec![0, 31, 11], 2000 * 10));
}

#[test]
fn reads_pod_lists_and_names_the_line_of_an_error() {
    let text = "name,cpu_milli\na,500,2,2,250,,LS,Running,7,100,40\nb,1,1,0,0,,BE,Pending,8,9,\n";
    let request = [500, 2 << 20, 500];
    let job = Job { tenant: "ls".into(), arrival_s: 0, duration_s: 60, timeout_s: None, tasks: 1, request };
    assert_eq!(workload::parse(text).unwrap().jobs, [job]);

    for text in ["name,cpu_milli\na,1", "; MaxProcs: 4\n1 2 x"] {
        assert_eq!(workload::parse(text).err().unwrap().to_string(), "line 2");
    }
}
