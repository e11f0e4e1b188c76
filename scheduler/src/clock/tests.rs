//! Tests of how a server detects a wrong wall clock, and which time it uses instead.
//!
//! All figures are milliseconds. `calibrate` compares the wall clock with the monotonic boot clock, with
//! samples of the peers' clocks, and with cluster time (the time in the replicated state). The rules are:
//!
//! - Gaining more than 60,000 on the boot clock is a jump.
//! - Differing from the peers by more than 5,000 is skew.
//! - A sample expires after 10,000, and is ignored if its round trip took more than 1,000.
//! - `Clock::new(now, false)` is a server with peers, which waits up to 10,000 for the first sample.
//! - While cluster time is ahead of the wall clock, it runs 1% slow.

use super::*;

const START: Now = Now { wall: Timestamp(1_000_000_000), boot: BootTime(50_000) };
const STATE: StateTime = state(START);
const TWO_HOURS: i64 = 7_200_000;

/// Returns a state whose last command was applied at `now`.
const fn state(now: Now) -> StateTime {
    StateTime { time: now.wall, rewound: Millis(0) }
}

/// Returns the clocks `boot` milliseconds after the start, with the wall clock off by `offset`.
fn at(boot: u64, offset: i64) -> Now {
    let wall = (START.wall.0 + boot).saturating_add_signed(offset);
    Now { wall: Timestamp(wall), boot: START.boot + Millis(boot) }
}

/// Records one clock sample per peer with a zero round trip. Each peer's clock is off by one of `offsets`.
fn sample_peers(clock: &mut Clock, boot: u64, offsets: &[i64]) {
    for (peer, offset) in (2..).zip(offsets) {
        let now = at(boot, *offset);
        clock.record_sample(peer, now.boot, now.boot, now.wall);
    }
}

fn standalone() -> Clock {
    Clock::new(START, true)
}

#[test]
fn jump_is_reported_until_reverted() {
    let mut clock = standalone();
    assert_eq!(clock.calibrate(at(10_000, 0), STATE).read(at(10_000, 0)).skew, None);
    for boot in [11_000, 12_000] {
        let now = at(boot, 3_600_000);
        let reading = clock.calibrate(now, STATE).read(now);
        assert!(matches!(reading.skew, Some(ClockSkew::Jumped { .. })));
        assert_eq!(reading.time, at(boot, 0).wall, "commands get the expected time");
    }
    assert_eq!(clock.calibrate(at(13_000, 0), STATE).read(at(13_000, 0)).skew, None);
}

#[test]
fn jump_between_calibrations_is_detected_immediately() {
    let calibration = standalone().calibrate(at(0, 0), STATE);
    let reading = calibration.read(at(50, 90_000));
    assert!(matches!(reading.skew, Some(ClockSkew::Jumped { .. })));
    assert_eq!(reading.time, at(50, 0).wall);
}

#[test]
fn gradual_drift_is_not_a_jump() {
    let mut clock = standalone();
    for step in 1..1000 {
        let now = at(step * 10_000, i64::try_from(step).unwrap() * 1_000);
        assert_eq!(clock.calibrate(now, STATE).read(now), Reading { time: now.wall, skew: None });
    }
}

/// The closer peer is 20 ahead, so an offset of 5,020 is exactly at the limit.
#[test]
fn clock_ahead_uses_peer_time() {
    let mut clock = standalone();
    sample_peers(&mut clock, 100, &[0, 20]);
    assert_eq!(clock.calibrate(at(200, 5_020), STATE).read(at(200, 5_020)).skew, None);
    let now = at(200, 5_021);
    let reading = clock.calibrate(now, STATE).read(now);
    assert_eq!(reading.skew, Some(ClockSkew::Ahead { by: Millis(5_001) }));
    assert_eq!(reading.time, at(200, 20).wall);
}

#[test]
fn one_wrong_peer_does_not_cause_skew() {
    for wrong in [-3_600_000, 3_600_000] {
        let mut clock = standalone();
        sample_peers(&mut clock, 100, &[0, wrong]);
        assert_eq!(
            clock.calibrate(at(200, 0), STATE).read(at(200, 0)),
            Reading { time: at(200, 0).wall, skew: None }
        );
        let mut clock = standalone();
        sample_peers(&mut clock, 100, &[0, wrong, 0, 0]);
        let now = at(200, 10_000);
        assert!(matches!(clock.calibrate(now, STATE).read(now).skew, Some(ClockSkew::Ahead { .. })));
    }
}

#[test]
fn peer_agreement_clears_a_jump() {
    let mut clock = standalone();
    let now = at(1_000, 120_000);
    assert!(clock.calibrate(now, STATE).read(now).skew.is_some());
    sample_peers(&mut clock, 1_500, &[120_010, 119_990]);
    let now = at(2_000, 120_000);
    assert_eq!(clock.calibrate(now, STATE).read(now), Reading { time: now.wall, skew: None });
    // The corrected clock stays trusted, even without peers.
    let later = at(30_000, 120_000);
    assert_eq!(clock.calibrate(later, STATE).read(later).skew, None);
}

#[test]
fn skew_persists_after_peer_samples_expire() {
    let mut clock = standalone();
    sample_peers(&mut clock, 0, &[0]);
    for boot in [100, 9_000, 11_000, 60_000] {
        let now = at(boot, 3_600_000);
        let reading = clock.calibrate(now, STATE).read(now);
        assert!(reading.skew.is_some_and(|skew| skew.is_alarm()), "{boot}");
        assert_eq!(reading.time, at(boot, 0).wall);
    }
}

/// The arguments of a sample are the peer, the times of the request and the response, and the peer's clock. A
/// reading of 400 halfway through a round trip of 800 means that the peer is exactly right.
#[test]
fn compensates_round_trip_and_ignores_slow_samples() {
    let mut clock = standalone();
    clock.record_sample(2, at(0, 0).boot, at(800, 0).boot, at(400, 0).wall);
    let now = at(900, 5_001);
    assert!(matches!(
        clock.calibrate(now, STATE).read(now).skew,
        Some(ClockSkew::Ahead { by: Millis(5_001) })
    ));
    let mut clock = standalone();
    clock.record_sample(2, at(0, 0).boot, at(1_001, 0).boot, at(0, -30_000).wall);
    assert_eq!(clock.calibrate(at(1_100, 0), STATE).read(at(1_100, 0)).skew, None);
}

#[test]
fn waits_briefly_for_first_sample() {
    let mut clock = Clock::new(START, false);
    let early = clock.calibrate(at(100, 0), STATE);
    assert_eq!(early.read(at(9_999, 0)).skew, Some(ClockSkew::Unmeasured));
    assert_eq!(early.read(at(10_000, 0)).skew, None, "the wait is bounded");
    sample_peers(&mut clock, 150, &[0]);
    assert_eq!(clock.calibrate(at(200, 0), STATE).read(at(200, 0)).skew, None);
}

#[test]
fn clock_behind_uses_peer_time() {
    let mut clock = standalone();
    sample_peers(&mut clock, 100, &[0, 20]);
    assert_eq!(clock.calibrate(at(200, -5_000), STATE).read(at(200, -5_000)).skew, None);
    let now = at(200, -3_600_000);
    let reading = clock.calibrate(now, STATE).read(now);
    let skew = ClockSkew::Behind { by: Millis(3_600_000) };
    assert_eq!(reading, Reading { time: at(200, 0).wall, skew: Some(skew) });
    assert!(skew.is_alarm());
}

/// With one peer, either clock could be wrong. The peer's time is used only if cluster time supports it.
#[test]
fn single_peer_needs_state_time_to_override_slow_clock() {
    let mut clock = standalone();
    let now = at(200, -30_000);
    let skew = Some(ClockSkew::Behind { by: Millis(30_000) });
    sample_peers(&mut clock, 100, &[0]);
    assert_eq!(clock.calibrate(now, state(at(0, -30_000))).read(now), Reading { time: now.wall, skew });
    assert_eq!(clock.calibrate(now, STATE).read(now), Reading { time: at(200, 0).wall, skew });
}

#[test]
fn jump_of_all_clocks_at_once_is_ignored() {
    let mut clock = standalone();
    let mut peer = standalone();
    for boot in [1_000, 2_000, 20_000] {
        let now = at(boot, 24 * TWO_HOURS);
        let reported = peer.calibrate(now, STATE).steady_wall(now);
        clock.record_sample(2, now.boot, now.boot, reported);
        clock.record_sample(3, now.boot, now.boot, reported);
        let calibration = clock.calibrate(now, STATE);
        assert!(matches!(calibration.read(now).skew, Some(ClockSkew::Jumped { .. })));
        assert_eq!(calibration.cluster_time(now, STATE), at(boot, 0).wall);
    }
}

#[test]
fn cluster_time_keeps_advancing_while_it_is_ahead() {
    let ahead = state(at(0, TWO_HOURS));
    // The clock is corrected either before the server restarts, or while it runs.
    for started in [START, at(0, TWO_HOURS)] {
        let mut clock = Clock::new(started, true);
        clock.calibrate(started, ahead);
        let now = at(10_000, 0);
        let calibration = clock.calibrate(now, ahead);
        assert_eq!(calibration.read(now), Reading { time: now.wall, skew: None });
        assert_eq!(calibration.cluster_time(now, ahead), ahead.time + Millis(9_900));
    }
}

/// At 1%, a lead of 3 s takes 300 s to disappear.
#[test]
fn small_lead_disappears() {
    let ahead = state(at(0, 3_000));
    let calibration = standalone().calibrate(START, ahead);
    assert_eq!(calibration.cluster_time(at(300_000, 0), ahead), at(300_000, 0).wall);
}

#[test]
fn reset_takes_effect_before_the_next_calibration() {
    let calibration = standalone().calibrate(START, state(at(0, TWO_HOURS)));
    let reset = StateTime { time: START.wall, rewound: Millis(TWO_HOURS.unsigned_abs()) };
    assert_eq!(calibration.cluster_time(at(500, 0), reset), at(500, 0).wall);
}

#[test]
fn reset_accepts_a_jump() {
    let mut clock = standalone();
    let now = at(1_000, TWO_HOURS);
    assert!(clock.calibrate(now, STATE).read(now).skew.is_some());
    assert_eq!(clock.calibrate(now, state(now)).read(now), Reading { time: now.wall, skew: None });
}

#[test]
fn undoing_a_backward_step_is_not_a_jump() {
    let mut clock = standalone();
    clock.calibrate(at(1_000, -TWO_HOURS), StateTime::default());
    let now = at(2_000, 0);
    assert_eq!(clock.calibrate(now, StateTime::default()).read(now).skew, None);
}

#[test]
fn clock_that_started_ahead_stays_overridden_without_peers() {
    let mut clock = Clock::new(at(0, TWO_HOURS), false);
    sample_peers(&mut clock, 100, &[0, 0]);
    for boot in [200, 60_000] {
        let now = at(boot, TWO_HOURS);
        assert_eq!(clock.calibrate(now, STATE).cluster_time(now, STATE), at(boot, 0).wall);
    }
}
