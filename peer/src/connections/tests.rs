//! Scripted tests of the connection state machine. `sim --links` runs whole clusters of it.

use std::time::Duration;

use super::*;

const PEER: MemberId = MemberId(7);
const SECOND: Duration = Duration::from_secs(1);
const FIRST_PROCESS: Liveness = Liveness { incarnation: 1, keepalive_interval_ms: 500 };
const SECOND_PROCESS: Liveness = Liveness { incarnation: 2, ..FIRST_PROCESS };

/// A state machine with one peer, and its clock.
struct Script {
    now: Instant,
    connections: Connections,
}

impl Script {
    fn new(names: &[Option<&str>]) -> Script {
        let now = Instant::now();
        let mut connections = Connections::new(now, Timeouts::new(SECOND), NonZeroU64::MAX);
        let url = |name: &Option<&str>| PeerUrl {
            text: format!("{name:?}"),
            name: name.map(str::to_owned),
            is_listed: true,
        };
        connections.set_peer(now, PEER, &names.iter().map(url).collect::<Vec<_>>());
        Script { now, connections }
    }

    /// Returns a script whose peer has sent `liveness`, with its outbound and its inbound sockets.
    fn connected(liveness: Liveness) -> (Script, [SocketId; 2], [SocketId; 2]) {
        let mut script = Script::new(&[None]);
        let dialled: Vec<SocketId> =
            dials(script.run(Duration::ZERO)).iter().map(|dial| dial.socket).collect();
        for socket in &dialled {
            script.connections.on_dialled(script.now, *socket);
            script.connections.on_answered(script.now, *socket, liveness.incarnation).unwrap();
            script.connections.on_established(script.now, *socket, liveness);
        }
        let accepted = Lane::ALL.map(|lane| script.accept(lane, liveness));
        script.events();
        (script, dialled.try_into().unwrap(), accepted)
    }

    fn accept(&mut self, lane: Lane, liveness: Liveness) -> SocketId {
        self.connections.on_accepted(self.now, PEER, lane, liveness)
    }

    /// Lets the process with `liveness` dial this member.
    fn admit(&mut self, liveness: Liveness) -> Result<(), NotAdmitted> {
        self.connections.admit(self.now, PEER, liveness.incarnation)
    }

    /// Lets the process with `liveness` accept the handshake of `dial`.
    fn answer(&mut self, dial: &Dial, liveness: Liveness) -> Result<(), NotAdmitted> {
        self.connections.on_dialled(self.now, dial.socket);
        let outcome = self.connections.on_answered(self.now, dial.socket, liveness.incarnation);
        match outcome {
            Ok(()) => self.connections.on_established(self.now, dial.socket, liveness),
            Err(_) => self.connections.on_closed(self.now, dial.socket),
        }
        outcome
    }

    /// Lets `time` pass with punctual timers, and returns the actions.
    fn run(&mut self, time: Duration) -> Vec<Action> {
        let end = self.now + time;
        while let Some(due) = self.connections.next_timeout().filter(|due| *due <= end) {
            self.now = self.now.max(due);
            self.connections.handle_timeout(self.now);
        }
        self.now = end;
        std::iter::from_fn(|| self.connections.poll_action()).collect()
    }

    /// Lets `time` pass, and returns the sockets that were closed for `reason`.
    fn closed(&mut self, time: Duration, reason: CloseReason) -> Vec<SocketId> {
        let closed = self.run(time).into_iter().filter_map(|action| match action {
            Action::Close(socket, found) if found == reason => Some(socket),
            _ => None,
        });
        closed.collect()
    }

    fn events(&mut self) -> Vec<Event> {
        std::iter::from_fn(|| self.connections.poll_event()).collect()
    }

    /// Returns the changes of the carrier of `lane` among the pending actions.
    fn carriers(&mut self, lane: Lane) -> Vec<Option<SocketId>> {
        let carriers = self.run(Duration::ZERO).into_iter().filter_map(|action| match action {
            Action::SetCarrier { lane: found, socket, .. } if found == lane => Some(socket),
            _ => None,
        });
        carriers.collect()
    }

    /// Ends the lookup of `name`, fails the attempts that follow, and returns those of the urgent lane.
    fn resolve(&mut self, name: &str, outcome: Result<Vec<SocketAddr>, String>) -> Vec<Dial> {
        self.connections.on_resolved(self.now, name, outcome);
        let mut dials = dials(self.run(Duration::ZERO));
        dials.iter().for_each(|dial| self.connections.on_closed(self.now, dial.socket));
        dials.retain(|dial| dial.lane == Lane::Urgent);
        dials
    }
}

fn dials(actions: Vec<Action>) -> Vec<Dial> {
    let dial = |action| if let Action::Dial(dial) = action { Some(dial) } else { None };
    actions.into_iter().filter_map(dial).collect()
}

fn addresses() -> [SocketAddr; 2] {
    ["10.0.0.1:2380", "[::1]:2380"].map(|address| address.parse().unwrap())
}

#[test]
fn only_the_silent_socket_is_closed() {
    let (mut script, [urgent, bulk], [inbound, paused]) = Script::connected(FIRST_PROCESS);
    let mut closed = Vec::new();
    for _ in 0..10 {
        [bulk, inbound].into_iter().for_each(|socket| script.connections.on_received(socket, 1));
        script.connections.on_paused(paused);
        closed.extend(script.closed(SECOND / 2, CloseReason::Silent));
    }
    assert_eq!(closed, [urgent]);
}

#[test]
fn local_stall_is_not_the_peers_silence() {
    let (mut script, ..) = Script::connected(FIRST_PROCESS);
    script.run(SECOND);
    script.now += 600 * SECOND;
    assert_eq!(script.closed(SECOND, CloseReason::Silent), []);
    assert_eq!(script.closed(3 * SECOND, CloseReason::Silent).len(), 4);
}

#[test]
fn bulk_transfer_extends_the_silence_of_the_other_sockets_but_not_for_ever() {
    let (mut script, _, [_, bulk]) = Script::connected(FIRST_PROCESS);
    let first_closure = (1..100).find(|_| {
        script.connections.on_received(bulk, 1 << 20);
        !script.closed(SECOND / 2, CloseReason::Silent).is_empty()
    });
    assert!(matches!(first_closure, Some(20..=25)), "{first_closure:?}");
}

#[test]
fn keepalives_are_sent_at_the_interval_that_the_peer_asks_for() {
    for (keepalive_interval_ms, count) in [(0, 41), (1, 41), (100, 21), (u32::MAX, 1)] {
        let (mut script, [urgent, _], _) =
            Script::connected(Liveness { keepalive_interval_ms, incarnation: 1 });
        let actions = script.run(2 * SECOND);
        assert_eq!(actions.iter().filter(|action| **action == Action::SendKeepalive(urgent)).count(), count);
    }
}

#[test]
fn new_process_that_answers_at_the_url_replaces_all_half_open_connections_of_the_old_one() {
    let (mut script, [urgent, bulk], inbound) = Script::connected(FIRST_PROCESS);
    assert_eq!(script.admit(SECOND_PROCESS), Err(NotAdmitted::Pending));
    assert_eq!(dials(script.run(SECOND * 3 / 2)), []);
    assert_eq!(script.admit(SECOND_PROCESS), Err(NotAdmitted::Pending));
    let actions = script.run(Duration::ZERO);
    assert!(actions.contains(&Action::Close(bulk, CloseReason::Contested)), "{actions:?}");
    assert_eq!(script.events(), [Event::MessagesLost(PEER, Lane::Bulk)]);

    assert_eq!(script.answer(&dials(actions)[0], SECOND_PROCESS), Ok(()));
    assert_eq!(script.events()[2..], [Event::Disconnected(PEER), Event::Stopped(PEER)]);
    assert_eq!(script.closed(Duration::ZERO, CloseReason::Replaced), [urgent, inbound[0], inbound[1]]);
    assert_eq!(script.admit(SECOND_PROCESS), Ok(()));
}

#[test]
fn twins_of_a_responding_member_have_no_effect() {
    let (mut script, outbound, inbound) = Script::connected(FIRST_PROCESS);
    script.run(Duration::ZERO);
    for round in 0..100 {
        let expected = if round == 0 { NotAdmitted::Pending } else { NotAdmitted::Twin };
        assert_eq!(script.admit(SECOND_PROCESS), Err(expected));
        let restarted_twin = Liveness { incarnation: 10 + round, ..FIRST_PROCESS };
        assert_eq!(script.admit(restarted_twin), Err(NotAdmitted::Pending));
        outbound.iter().chain(&inbound).for_each(|socket| script.connections.on_received(*socket, 1));
        assert!(script.run(SECOND / 2).iter().all(|action| matches!(action, Action::SendKeepalive(_))));
    }
    assert_eq!(script.events(), []);
}

#[test]
fn responding_member_yields_to_another_answer_only_after_its_url_has_been_changed() {
    let (mut script, [_, bulk], _) = Script::connected(FIRST_PROCESS);
    script.connections.on_closed(script.now, bulk);
    let dial = dials(script.run(SECOND / 10)).remove(0);
    assert_eq!(script.answer(&dial, SECOND_PROCESS), Err(NotAdmitted::Pending));

    let moved = PeerUrl { text: "moved".to_owned(), name: None, is_listed: true };
    script.connections.set_peer(script.now, PEER, &[moved]);
    let dial = dials(script.run(SECOND / 10)).remove(0);
    assert_eq!(script.answer(&dial, SECOND_PROCESS), Ok(()));
}

#[test]
fn twin_does_not_take_the_place_of_a_member_that_restarts_quickly() {
    let (mut script, outbound, inbound) = Script::connected(FIRST_PROCESS);
    assert!(script.admit(SECOND_PROCESS).is_err());
    script.run(2 * SECOND);
    script.connections.on_received(inbound[0], 1);
    outbound.iter().chain(&inbound).for_each(|socket| script.connections.on_closed(script.now, *socket));
    assert_eq!(script.admit(SECOND_PROCESS), Err(NotAdmitted::Twin));
    let dial = dials(script.run(SECOND * 3 / 2)).pop().unwrap();
    assert_eq!(script.admit(SECOND_PROCESS), Err(NotAdmitted::Twin));
    assert_eq!(script.answer(&dial, Liveness { incarnation: 3, ..FIRST_PROCESS }), Ok(()));
    script.run(SECOND);
    assert!(script.admit(SECOND_PROCESS).is_err());
}

#[test]
fn process_that_does_not_answer_at_the_listed_url_is_admitted_after_a_wait_and_yields_to_one_that_does() {
    let mut script = Script::new(&[None]);
    let urls = [true, false].map(|is_listed| PeerUrl { text: is_listed.to_string(), name: None, is_listed });
    script.connections.set_peer(script.now, PEER, &urls);
    assert_eq!(script.admit(FIRST_PROCESS), Err(NotAdmitted::Pending));
    script.run(SECOND);
    assert_eq!(script.admit(FIRST_PROCESS), Err(NotAdmitted::Pending));
    let announced = dials(script.run(SECOND));
    assert_eq!(script.admit(FIRST_PROCESS), Ok(()));
    assert_eq!(announced.len(), 2);
    for dial in announced {
        assert_eq!((&dial.url, script.answer(&dial, FIRST_PROCESS)), (&urls[1].text, Ok(())));
    }

    script.run(SECOND / 2);
    assert_eq!(script.admit(SECOND_PROCESS), Err(NotAdmitted::Pending));
    let dial = dials(script.run(Duration::ZERO)).remove(0);
    assert_eq!((&dial.url, script.answer(&dial, SECOND_PROCESS)), (&urls[0].text, Ok(())));
    assert!(script.admit(FIRST_PROCESS).is_err());
}

#[test]
fn only_the_first_refusal_after_the_last_connection_shows_that_the_peer_has_stopped() {
    let (mut script, outbound, inbound) = Script::connected(FIRST_PROCESS);
    let refuse_dials = |script: &mut Script| {
        let dials = dials(script.run(SECOND / 5));
        assert!(!dials.is_empty());
        for dial in dials {
            script.connections.on_refused(dial.socket);
            script.connections.on_closed(script.now, dial.socket);
        }
        script.events().into_iter().filter(|event| *event == Event::Stopped(PEER)).count()
    };
    outbound.into_iter().for_each(|socket| script.connections.on_closed(script.now, socket));
    assert_eq!(refuse_dials(&mut script), 0);
    inbound.into_iter().for_each(|socket| script.connections.on_closed(script.now, socket));
    assert_eq!([refuse_dials(&mut script), refuse_dials(&mut script)], [1, 0]);
}

/// Regression test: a leader that had reconnected was considered down when its old connection closed.
#[test]
fn closing_a_replaced_connection_does_not_disconnect_the_peer() {
    let mut script = Script::new(&[None]);
    let first = script.accept(Lane::Urgent, FIRST_PROCESS);
    script.accept(Lane::Bulk, FIRST_PROCESS);
    let second = script.accept(Lane::Urgent, FIRST_PROCESS);
    assert_eq!(script.closed(Duration::ZERO, CloseReason::Replaced), [first]);
    script.connections.on_closed(script.now, first);
    let lost = Event::MessagesLost(PEER, Lane::Urgent);
    assert_eq!(script.events(), [Event::Connected(PEER, first), lost]);
    script.connections.on_closed(script.now, second);
    assert_eq!(script.events(), [lost, Event::Disconnected(PEER)]);
}

#[test]
fn lane_keeps_its_carrier_until_that_ends() {
    let (mut script, [dialled, _], [accepted, _]) = Script::connected(FIRST_PROCESS);
    let lost = Event::MessagesLost(PEER, Lane::Urgent);
    assert_eq!(script.carriers(Lane::Urgent), [Some(dialled)]);
    script.connections.on_closed(script.now, dialled);
    assert_eq!((script.carriers(Lane::Urgent), script.events()), (vec![Some(accepted)], vec![lost]));

    let redialled = dials(script.run(SECOND))[0].socket;
    script.connections.on_dialled(script.now, redialled);
    script.connections.on_established(script.now, redialled, FIRST_PROCESS);
    script.connections.on_closed(script.now, redialled);
    assert_eq!((script.carriers(Lane::Urgent), script.events()), (vec![], vec![]));

    script.connections.on_closed(script.now, accepted);
    assert_eq!(script.carriers(Lane::Urgent), [None]);
    assert_eq!(script.events(), [lost, Event::Disconnected(PEER)]);
}

#[test]
fn failed_dials_lose_messages_only_on_a_lane_without_a_socket() {
    for (name, is_refused) in [(None, true), (None, false), (Some("lost:1"), false)] {
        let mut script = Script::new(&[name]);
        assert_eq!(script.connections.reachability(script.now, PEER), Reachability::Disconnected);
        let urgent = script.accept(Lane::Urgent, FIRST_PROCESS);
        assert_eq!(script.events(), [Event::Connected(PEER, urgent)]);
        for _ in 0..10 {
            assert_eq!(script.connections.reachability(script.now, PEER), Reachability::Connected);
            script.connections.on_received(urgent, 1);
            for dial in dials(script.run(SECOND / 2)).iter().filter(|_| is_refused) {
                script.connections.on_closed(script.now, dial.socket);
            }
        }
        assert_eq!(script.connections.reachability(script.now, PEER), Reachability::OneWay);
        let mut events = script.events();
        events.dedup();
        assert_eq!(events, [Event::MessagesLost(PEER, Lane::Bulk)], "{name:?}, refused: {is_refused}");
    }
}

/// A joining member learns the URL of the leader only from the leader's handshake.
#[test]
fn socket_that_was_accepted_before_its_peer_was_known_carries_the_lane() {
    let mut script = Script::new(&[None]);
    script.connections.remove_peer(script.now, PEER);
    let accepted = script.accept(Lane::Bulk, FIRST_PROCESS);
    assert_eq!(script.carriers(Lane::Bulk), []);
    script.connections.set_peer(script.now, PEER, &[]);
    assert_eq!(script.carriers(Lane::Bulk), [Some(accepted)]);
}

#[test]
fn removing_a_peer_closes_its_connections_in_both_directions() {
    let (mut script, outbound, inbound) = Script::connected(FIRST_PROCESS);
    script.connections.remove_peer(script.now, PEER);
    assert_eq!(script.closed(Duration::ZERO, CloseReason::Unwanted), [outbound, inbound].concat());
    assert_eq!(script.events(), [Event::Disconnected(PEER)]);
}

/// Opens every socket that is dialled for `seconds`, and answers none. Returns each dial with its second.
fn swallow_dials(script: &mut Script, seconds: u64) -> Vec<(u64, Dial)> {
    let mut swallowed = Vec::new();
    for second in 0..seconds {
        for dial in dials(script.run(if second == 0 { Duration::ZERO } else { SECOND })) {
            script.connections.on_dialled(script.now, dial.socket);
            swallowed.push((second, dial));
        }
    }
    swallowed
}

fn seconds_of(dials: &[(u64, Dial)], lane: Lane) -> Vec<u64> {
    dials.iter().filter(|(_, dial)| dial.lane == lane).map(|(second, _)| *second).collect()
}

#[test]
fn handshake_limit_grows_until_the_peer_turns_out_to_have_been_down() {
    let mut script = Script::new(&[None]);
    let swallowed = swallow_dials(&mut script, 35);
    assert_eq!(seconds_of(&swallowed, Lane::Urgent), [0, 2, 6, 14, 24, 34]);
    script.connections.on_answered(script.now, swallowed.last().unwrap().1.socket, 1).unwrap();
    assert_eq!(seconds_of(&swallow_dials(&mut script, 3), Lane::Urgent), [2]);
}

#[test]
fn short_attempts_of_the_bulk_lane_end_the_long_wait_for_a_swallowed_handshake() {
    let (mut script, outbound, inbound) = Script::connected(FIRST_PROCESS);
    script.run(SECOND);
    [outbound, inbound]
        .concat()
        .into_iter()
        .for_each(|socket| script.connections.on_closed(script.now, socket));
    let swallowed = swallow_dials(&mut script, 17);
    assert_eq!(seconds_of(&swallowed, Lane::Urgent), [0, 2, 6, 14]);
    assert_eq!(seconds_of(&swallowed, Lane::Bulk), [0, 2, 4, 6, 8, 10, 12, 14, 16]);
    script.connections.on_established(script.now, swallowed.last().unwrap().1.socket, FIRST_PROCESS);
    assert_eq!(seconds_of(&swallow_dials(&mut script, 1), Lane::Urgent), [0]);
}

#[test]
fn name_that_times_out_is_looked_up_once_and_does_not_delay_the_next_url() {
    let mut script = Script::new(&[Some("lost:1"), Some("found:1")]);
    let mut actions = script.run(SECOND);
    assert_eq!(script.resolve("found:1", Ok(addresses().into())).len(), 1);
    actions.extend(script.run(30 * SECOND));
    assert_eq!(actions.iter().filter(|action| **action == Action::LookUp("lost:1".into())).count(), 1);
}

#[test]
fn last_result_is_used_when_dns_is_slow_or_down() {
    let (mut script, [address, _]) = (Script::new(&[Some("a:1")]), addresses());
    let summary = |dials: Vec<Dial>| dials.first().map(|dial| (dial.address, dial.is_stale));
    assert_eq!(dials(script.run(5 * SECOND)), []);
    assert_eq!(summary(script.resolve("a:1", Ok(vec![address]))), None, "no attempt waits any more");
    for (outcome, is_stale) in
        [(Err("down".to_owned()), true), (Ok(vec![]), true), (Ok(vec![address]), false)]
    {
        script.run(SECOND);
        assert_eq!(summary(script.resolve("a:1", outcome)), Some((Some(address), is_stale)));
    }
    assert_eq!(summary(dials(script.run(2 * SECOND))), Some((Some(address), true)));
}

/// Regression test: a member that listened only on the second address of its name was never reached.
#[test]
fn attempts_rotate_through_all_addresses() {
    let (mut script, [four, six]) = (Script::new(&[Some("a:1")]), addresses());
    for expected in [four, six, four, six] {
        script.run(SECOND / 2);
        assert_eq!(script.resolve("a:1", Ok(vec![six, four]))[0].address, Some(expected));
    }
}

#[test]
fn late_lookup_abandons_an_attempt_at_the_old_address_but_not_two_in_a_row() {
    let (mut script, [four, six]) = (Script::new(&[Some("a:1")]), addresses());
    script.run(Duration::ZERO);
    script.resolve("a:1", Ok(vec![four]));
    for (address, abandoned) in [(six, 2), (four, 0)] {
        assert_eq!(dials(script.run(SECOND * 3 / 2)).len(), 2);
        script.connections.on_resolved(script.now, "a:1", Ok(vec![address]));
        assert_eq!(script.closed(Duration::ZERO, CloseReason::Moved).len(), abandoned);
    }
}
