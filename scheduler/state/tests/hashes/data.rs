//! Declared data, repairs and arrivals.

use std::sync::Arc;

use berth_types::command::reply::Reply;
use berth_types::command::{Command, DataFacts, Emit, RepairRequest, Steer, Windows};
use berth_types::id::{JobHandle, RunId, StageHandle, TenantHandle};
use berth_types::job_spec::template::Template;
use berth_types::job_spec::{ConditionKind, Data, Events, Input, Occasion, Output, Uri};
use berth_types::model::{
    Arrival, Chore, Cost, DataNews, Inbox, Made, Making, News, Reach, Read, Rebuild, RebuildState, Recipe,
    Repair, RepairState, RunCause, RunWait, Seal, Stage, Stale, StaleCause, Timer, Window, Write,
};
use berth_types::time::window::Size;
use berth_types::time::{Millis, Timestamp};

use crate::Hashes;

const WINDOW: Window = Window { stage: StageHandle(1), number: 2 };
const REACH: Reach = Reach(Some(TenantHandle(1)));

pub(crate) fn add(hashes: &mut Hashes) {
    specs(hashes);
    commands(hashes);
    windows(hashes);
    repairs(hashes);
    let (at, job) = (Timestamp(1), JobHandle(1));
    hashes.add("inbox", &Inbox { first: 1, first_waiting: 2, next: 3, due: Some(at) });
    hashes.add(
        "arrival",
        &Arrival { name: "n".into(), id: "i".into(), data: "d".into(), at, run: Some(RunId(2)) },
    );
    hashes.add_all(
        "data-cause",
        &[RunCause::Inputs { at }, RunCause::Repair { id: 2, at }, RunCause::Arrivals { at }],
    );
    hashes.add_all("data-timer", &[Timer::Chores, Timer::Inbox(job)]);
    hashes.add("inputs-wait", &RunWait::Inputs);
    let wake = Chore::Wake { window: WINDOW, starts: true };
    hashes.add_all(
        "chore",
        &[
            Chore::MarkReaders(WINDOW),
            wake,
            Chore::Check(WINDOW),
            Chore::Repair(1),
            Chore::Start(WINDOW),
            Chore::Inbox(job),
            Chore::StartDeferred(WINDOW.stage),
        ],
    );
}

fn specs(hashes: &mut Hashes) {
    let template = Template::parse("/${window:%Y/%m}/${window.start}/${window.end}").expect("it is legal");
    let inputs = vec![Input { uri: Uri(template.clone()), from: "a".into(), back: 1, optional: true }];
    let outputs = vec![Output { uri: Uri(template.clone()), readers: vec!["b".into()], shared: true }];
    let data = |size| Data {
        size,
        timezone: "z".into(),
        inputs: inputs.clone(),
        outputs: outputs.clone(),
        rebuilds: true,
    };
    hashes.add_all("data", &Size::ALL.map(data));
    let (names, files) = (vec!["n".into()], Some(template));
    hashes.add(
        "events",
        &Events {
            names,
            files,
            every: Millis(1),
            quiet: Millis(2),
            max_wait: Millis(3),
            max: 4,
            max_parallel: 5,
        },
    );
    hashes.add("new-files", &ConditionKind::New);
}

fn commands(hashes: &mut Hashes) {
    let windows = Windows { tenant: "t".into(), job: "j".into(), text: "w".into() };
    hashes.add("accept", &Command::Accept(windows.clone()));
    hashes.add(
        "repair-request",
        &Command::Repair(RepairRequest { windows, only_stale: true, max_parallel: 2, reach: REACH }),
    );
    hashes.add_all("steer", &Steer::ALL.map(|steer| Command::SteerRepair { id: 1, steer }));
    hashes.add(
        "emit",
        &Command::Emit(Emit { tenant: "t".into(), name: "n".into(), id: "i".into(), data: "d".into() }),
    );
    hashes.add(
        "data-facts",
        &DataFacts { offsets: vec![(Timestamp(1), -2)], stores: vec![("c".into(), "s".into())] },
    );
    hashes.add_all(
        "data-reply",
        &[Reply::Repairing { id: 1 }, Reply::Emitted { jobs: vec!["a".into()], repeated: vec!["b".into()] }],
    );
}

fn windows(hashes: &mut Hashes) {
    let (begun, ended, cost) = (Timestamp(4), Timestamp(5), Cost { takes: Millis(5), core_ms: 6 });
    let (tenant, name, timezone, job) = (TenantHandle(1), "j".into(), "z".into(), Some(JobHandle(2)));
    hashes.add(
        "stage",
        &Stage {
            tenant,
            name,
            size: Size::Day,
            timezone,
            job,
            recipe: 3,
            pages: 4,
            cost,
            told: ended,
            since: begun,
            deferred: 7,
        },
    );
    let reads = vec![Read {
        uri: "u".into(),
        address: "a".into(),
        producers: vec![WINDOW.stage],
        back: 1,
        optional: true,
    }];
    let writes =
        vec![Write { uri: "v".into(), address: "b".into(), readers: vec!["t".into()], shared: true }];
    hashes.add("recipe", &Recipe { reads, writes });
    hashes.add("making", &Making { window: WINDOW, recipe: 3, begun: Some(begun) });
    hashes.add(
        "made",
        &Made {
            slot: 1,
            recipe: 2,
            job_version: 3,
            run: RunId(6),
            begun,
            ended,
            seal: Seal::of("more than eight"),
        },
    );
    let causes = [StaleCause::Input(WINDOW), StaleCause::Repair(1), StaleCause::Failed];
    hashes.add_all("stale", &causes.map(|cause| Stale { since: begun, cause }));
    let news = |occasion| {
        let (outputs, what, command) = (vec!["o".into()], "w".into(), "c".into());
        News::Data(Arc::new(DataNews { occasion, from: begun, until: ended, outputs, what, command }))
    };
    hashes.add_all("data-news", &[Occasion::Stale, Occasion::Rebuilt, Occasion::RepairEnded].map(news));
}

fn repairs(hashes: &mut Hashes) {
    use RepairState::{Cancelled, Failed, Paused, Running, Succeeded, Waiting};
    let (stage, created, ended) = (WINDOW.stage, Timestamp(5), Some(Timestamp(6)));
    let repair = |state| Repair {
        stage,
        from: 2,
        until: 3,
        by: "ann".into(),
        reach: REACH,
        max_parallel: 4,
        state,
        created,
        ended,
    };
    hashes.add_all("repair", &[Running, Waiting, Paused, Failed, Succeeded, Cancelled].map(repair));
    let states = [
        RebuildState::Waiting,
        RebuildState::Ready,
        RebuildState::Running,
        RebuildState::Failed,
        RebuildState::Done,
        RebuildState::LeftStale,
    ];
    hashes.add_all("rebuild", &states.map(|state| Rebuild { state, run: Some(RunId(1)) }));
}
