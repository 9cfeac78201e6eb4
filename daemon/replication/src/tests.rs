use crate::chunks::{CHUNK_BLOCKS, Chunk, Run};
use crate::coverage::{self, Covered};
use crate::digests;
use crate::invitation::Invitation;
use crate::protocol::{Frame, Link, Offer, Read, Request, Summary};
use crate::records::{
    Alarm, Description, Fault, Flaw, Group, Guest, Invited, Marks, Member, Peer, Point, Promotion, Report, Role, Seen,
    Selection, Settings, Transfer,
};
use crate::space::{PoolSpace, holds, largest_hold, may_fit};
use raft_meta::PinId;
use raft_meta::replicated::Replicated;
use std::time::Duration;
use xsan_cluster::guests::GuestId;
use xsan_env::Stream;
use xsan_types::{ErrorKind, NodeId, PoolId, Random, VolumeId};

const HOUR: u64 = 3_600_000;

fn group(role: Role) -> Group {
    Group::new(
        1,
        "b",
        role,
        Settings { selection: Selection::Label("l".into()), every_seconds: 60, warn_seconds: Some(99) },
        5,
    )
}

fn point(id: u64, received_millis: Option<u64>) -> Point {
    Point { id, current_millis: 6, received_millis, pins: [(7, PinId { volume: VolumeId(8), root: 9 })].into() }
}

fn ids(group: &Group) -> Vec<u64> {
    group.points.iter().map(|point| point.id).collect()
}

fn hex(value: &impl serde::Serialize) -> String {
    postcard::to_vec(value).expect("encoded").iter().fold(String::new(), |text, byte| text + &format!("{byte:02x}"))
}

#[test]
fn records_keep_their_bytes() {
    let fault = Some(Fault { message: "m".into(), next_step: None, is_lasting: true });
    let group = Group {
        members: [(7, Member { volume: VolumeId(8), is_selected: true, is_torn: false })].into(),
        points: vec![point(2, Some(3))],
        common: Some(2),
        received_under: Some(4),
        runner: Some(NodeId(3)),
        transfer: Some(Transfer {
            point: 3,
            base: Some(2),
            cursors: [(7, 1)].into(),
            total_bytes: 9,
            eta_seconds: None,
        }),
        promotion: Some(Promotion::Decided { point: 2, epoch: 4 }),
        seen: Some(Seen { role: Role::Demoted { last: Some(3) }, epoch: 1, fault: None }),
        fault: fault.clone(),
        ..group(Role::REPLICA)
    };
    let expected = concat!(
        "01016202000101016c3c01630705",
        "0107080100",
        "010206010301070809",
        "010201040103",
        "010301020107010900",
        "01010204",
        "010101030100",
        "01016d000100"
    );
    assert_eq!(hex(&group), expected);
    let invitation = Some(Invited { secret_hash: [2; 32], expires_millis: 5, is_used: true });
    let peer = Peer {
        key: Some([1; 32]),
        addresses: vec!["a".into()],
        invitation,
        accepts_groups: true,
        pool: Some(PoolId(3)),
        limit: Some(4),
        is_reached: true,
        fault,
    };
    assert_eq!(hex(&peer), format!("01{}01016101{}050101010301040101016d0001", "01".repeat(32), "02".repeat(32)));
    assert_eq!(hex(&Guest { definition: "x".into(), disks: vec![("v".into(), 7)] }), "017801017607");
    let former =
        crate::records::Former { points: vec![5], guest: Some(Guest { definition: "x".into(), disks: vec![] }) };
    assert_eq!(hex(&former), "010501017800");
    assert_eq!(hex(&crate::records::Unfound("x".into())), "0178");
    assert_eq!(hex(&Replicated { group: "g".into(), is_replica: true, roots: [9].into() }), "0167010109");
    let marks = Marks {
        flaws: [(2, [(7, Flaw { is_suspect: true, spans: vec![1..2, 4..6], ..Flaw::default() })].into())].into(),
        half_written: [(7, 3)].into(),
        omitted: [(8, 4)].into(),
        refused: [(6, ("v".into(), Fault { message: "m".into(), next_step: None, is_lasting: true }))].into(),
        alarms: [(7, Alarm { found_millis: 5, lost_segments: 6, cursor: Some(0) })].into(),
        report: Some(Report { point: Some(2), volumes: [7].into(), is_damaged: true, ..Report::default() }),
        released: Some(point(2, None)),
        descriptions: [(
            2,
            Description { guest: Some(GuestId(9)), has_firmware: true, has_tpm: false, omissions: vec!["o".into()] },
        )]
        .into(),
        lost: [(7, (VolumeId(4), "v".into()))].into(),
        former_starts: Some(4),
        periods: raft_meta::Periods { monthly: 3, yearly: 2 },
    };
    let expected = [
        "010201070001000201020406",
        "010703",
        "010804",
        "01060176016d0001",
        "010705060100",
        "0101020107000100",
        "0102060001070809",
    ];
    let of_guests = ["01020109010001016f", "0107040176", "0104", "0302"];
    assert_eq!(hex(&marks), expected.concat() + &of_guests.concat());
    assert_eq!(hex(&Group { marks, ..group.clone() }), hex(&group), "release 0.3.0 reads this record");
    assert_eq!(hex(&raft_meta::Table::Replication), "21");
}

#[test]
fn messages_keep_their_form() {
    let read = Request::Read(Read {
        group: 1,
        point: 2,
        base: None,
        volume: 3,
        offset: 4096,
        limit: None,
        end: None,
        only: None,
    });
    let json =
        serde_json::to_string(&[read, Request::List {}, Request::HandOver { group: 1, point: 2 }]).expect("encoded");
    let read = r#"{"read":{"group":1,"point":2,"base":null,"volume":3,"offset":4096,"limit":null}}"#;
    assert_eq!(json, format!(r#"[{read},{{"list":{{}}}},{{"hand_over":{{"group":1,"point":2}}}}]"#));
    let summary = r#"{"id":1,"name":"g","role":{"Demoted":{"last":2}},"epoch":3,"later":0,"fault":null,
        "settings":{"selection":{"Guest":"vm"},"every_seconds":9,"warn_seconds":null}}"#;
    assert_eq!(serde_json::from_str::<Summary>(summary).expect("decoded").role, Role::Demoted { last: Some(2) });
    assert_eq!(
        Chunk { runs: vec![Run::Same(300), Run::Zeroes(1)], data: Vec::new() }.encode(),
        [2, 0, 0xac, 2, 1, 1, 0]
    );
}

#[test]
fn a_conflict_outlasts_the_connection_to_the_other_primary() {
    let group = Group { seen: Some(Seen { role: Role::Primary, epoch: 1, fault: None }), ..group(Role::Primary) };
    let (info, fault) =
        crate::status::info(&raft_meta::MetaState::new(xsan_types::ClusterId(1), false), "g", &group, 5);
    let code = crate::status::problem(&group, &info, fault, 5).map(|problem| problem.code);
    assert_eq!((info.peer_role, code), (None, Some(xsan_api::HealthCode::REPLICATION_CONFLICT)));
}

#[test]
fn a_chunk_with_too_many_runs_is_refused() {
    let decode =
        |runs| Chunk::decode(&Chunk { runs: vec![Run::Zeroes(1); runs], data: Vec::new() }.encode(), 1 << 20, true);
    assert!(decode(2048).is_some());
    assert!(decode(2049).is_none());
}

#[test]
fn a_damaged_chunk_is_refused_or_stays_within_its_volume() {
    let (mut random, runs) = (Random::new(1), vec![Run::Same(5), Run::Data(2), Run::Zeroes(3)]);
    for data in [vec![7; 8192], (0..8192).map(|_| random.below(256) as u8).collect()] {
        let chunk = Chunk { runs: runs.clone(), data };
        let bytes = chunk.clone().encode();
        assert_eq!(Chunk::decode(&bytes, 10, true), Some(chunk));
        assert_eq!(
            [Chunk::decode(&bytes, 9, true), Chunk::decode(&bytes, 10, false), Chunk::decode(&bytes[..20], 10, true)],
            [None, None, None]
        );
        for _ in 0..5000 {
            let mut damaged = bytes.clone();
            damaged[random.index(24)] = random.below(256) as u8;
            assert!(Chunk::decode(&damaged, 10, true).is_none_or(|it| it.blocks() <= 10 && it.data.len() <= 10 * 4096));
        }
    }
    for runs in [vec![], vec![Run::Data(CHUNK_BLOCKS + 1)], vec![Run::Zeroes(u64::MAX), Run::Data(2)]] {
        assert_eq!(Chunk::decode(&Chunk { runs, data: Vec::new() }.encode(), u64::MAX, true), None);
    }
}

#[tokio::test]
#[allow(clippy::disallowed_methods, reason = "the test needs a real runtime")]
async fn a_malformed_reply_is_an_error_that_names_the_site() {
    let error = br#"{"Err":{"kind":"no_space","message":"a\u001b[2Jb","next_step":null}}"#;
    let replies: [(&[u8], _); 4] = [
        (b"HTTP/1.1 400", ErrorKind::Corrupt),
        (b"\x00\xff\xff\xff\xff", ErrorKind::Corrupt),
        (b"\x00\x02\x00\x00\x00{}", ErrorKind::Corrupt),
        (&[&[0, error.len() as u8, 0, 0, 0][..], error].concat(), ErrorKind::NoSpace),
    ];
    for (reply, kind) in replies {
        let (ours, theirs) = Stream::memory_pair(4096);
        theirs.write_all(reply).await.expect("sent");
        let mut link = Link { env: xsan_env::os::OsRuntime::current(), peer: "west".into(), stream: Box::new(ours) };
        let error = link.call::<Vec<Summary>>(&Request::List {}, Duration::from_secs(60)).await.expect_err("refused");
        let text = error.to_string();
        assert!(error.kind() == kind && text.contains("west") && !text.contains(char::is_control), "{text}");
        drop(theirs);
        assert!(!matches!(link.receive(Duration::from_secs(60)).await, Ok(Frame::Message(_))));
    }
}

#[test]
fn an_invitation_survives_line_breaks_but_no_typo() {
    let invitation = Invitation { key: [1; 32], secret: [2; 16], addresses: vec!["h1:7400".into()] };
    let text = invitation.to_string();
    assert!(Invitation::parse(&format!(" {}\r\n{}\n", &text[..40], &text[40..])).is_ok_and(|it| it == invitation));
    for wrong in [&text[..text.len() - 1], &text.replace("0202", "0203"), "xsan-site1-", "xsan-site1-é0", "xsan1-00"] {
        assert!(Invitation::parse(wrong).is_err(), "{wrong}");
    }
}

#[test]
fn a_late_request_releases_no_point_that_the_replica_needs() {
    let mut primary = Group { points: vec![point(1, Some(0)), point(2, None), point(3, None)], ..group(Role::Primary) };
    primary.confirm(&[1]);
    assert_eq!((ids(&primary), primary.offer().map(|it| it.id)), (vec![1, 2, 3], Some(3)));
    primary.confirm(&[1, 2, 3]);
    assert_eq!((ids(&primary), primary.offer()), (vec![1, 3], None));
}

#[test]
fn a_flood_of_points_displaces_no_old_one_and_an_outage_expires_none() {
    let mut replica = group(Role::REPLICA);
    let receive = |replica: &mut Group, at: u64| {
        replica.points.push(point(at, Some(at)));
        replica.common = Some(at);
        replica.expire_points(at);
    };
    (0..10 * 24 * 6).for_each(|number| receive(&mut replica, number * HOUR / 6));
    let before = ids(&replica);
    assert!(before.len() <= 41 && before[0] == 3 * 24 * HOUR, "{before:?}");
    (1..1000).for_each(|number| receive(&mut replica, before[before.len() - 1] + number));
    replica.expire_points(u64::MAX);
    assert!(before.iter().filter(|at| *at % HOUR == 0).all(|at| ids(&replica).contains(at)));
    replica.become_primary(2);
    replica.expire_points(u64::MAX);
    assert_eq!(ids(&replica), Vec::from_iter(replica.common));
}

#[test]
fn the_largest_hold_goes_first_and_only_if_the_pool_needs_its_space() {
    let released =
        |free_bytes, holds: &[(&'static str, u64)]| largest_hold(PoolSpace { usable_bytes: 1000, free_bytes }, holds);
    assert_eq!([released(100, &[("a", 500)]), released(90, &[("a", 40), ("b", 50)])], [None, None]);
    assert_eq!(released(80, &[("a", 40), ("b", 50)]), Some("b"));
}

#[test]
fn a_lost_connection_does_not_end_a_lasting_fault() {
    let fault = |message: &str, is_lasting| Fault { message: message.into(), next_step: None, is_lasting };
    assert_eq!(fault("no route", false).after(Some(&fault("name in use", true))), fault("no route", true));
    assert_eq!(fault("no route", false).after(Some(&fault("timeout", false))), fault("no route", false));
}

#[test]
fn a_peer_of_release_0_3_0_sends_no_report_and_cannot_compare() {
    let round = r#"{"round":{"group":1,"epoch":2,"has":[3]}}"#;
    let request: Request = serde_json::from_str(round).expect("decoded");
    assert!(matches!(request, Request::Round { report: None, .. }));
    let offer = r#"{"point":2,"base":null,"age_millis":0,"is_last":false,"volumes":[],"guest":null}"#;
    assert!(!serde_json::from_str::<Offer>(offer).expect("decoded").can_compare);
}

/// The points in the order in which a pool that stays short of space loses them.
fn releases(mut group: Group, is_full: bool) -> Vec<Vec<u64>> {
    let next = || {
        let (_, first) = holds(&group, is_full, true);
        group.release(&first);
        Some(first).filter(|first| !first.is_empty())
    };
    std::iter::from_fn(next).collect()
}

#[test]
fn history_is_released_first_and_the_oldest_point_last_and_a_replica_keeps_its_newest() {
    let received = Vec::from_iter((1..=4).map(|id| point(id, Some(id))));
    let replica = Group { points: received.clone(), common: Some(4), ..group(Role::REPLICA) };
    assert_eq!(releases(replica.clone(), false), [vec![2, 3]]);
    assert_eq!(releases(replica.clone(), true), [vec![2, 3], vec![1]]);
    let primary = Group { points: [received, vec![point(5, None)]].concat(), role: Role::Primary, ..replica };
    assert_eq!(releases(primary, true), [vec![2, 3], vec![4, 5], vec![1]]);
    let compared = Group { points: vec![point(5, None)], ..group(Role::Primary) };
    assert_eq!([releases(compared.clone(), false), releases(compared, true)], [vec![], vec![vec![5]]]);
}

#[test]
fn the_last_point_with_an_omitted_volume_is_kept() {
    let partial = |id| Point { pins: [].into(), ..point(id, Some(id)) };
    let points = vec![point(1, Some(1)), point(2, Some(2)), partial(3), partial(4)];
    let mut replica = Group { points, common: Some(4), keep_days: 0, ..group(Role::REPLICA) };
    replica.marks.flaw_mut(4, 7).is_omitted = true;
    replica.expire_points(9);
    assert_eq!(ids(&replica), [2, 4]);
}

#[test]
fn an_omitted_member_returns_only_if_it_has_more_space_than_before() {
    let may_fit = |free_bytes| may_fit(PoolSpace { usable_bytes: 1000, free_bytes }, 300);
    assert_eq!([350, 400].map(may_fit), [false, true]);
}

#[test]
fn the_primary_knows_what_the_replica_can_read_also_after_it_has_released_that_point() {
    let member = |volume| Member { volume: VolumeId(volume), is_selected: true, is_torn: false };
    let mut primary = Group {
        members: [(7, member(8)), (6, member(5))].into(),
        points: vec![point(1, None)],
        seen: Some(Seen { role: Role::REPLICA, epoch: 1, fault: None }),
        ..group(Role::Primary)
    };
    let covered =
        |group: &Group| coverage::of(group).map(|it| (it.is_checked, Vec::from_iter(it.volumes.into_values())));
    assert_eq!(covered(&primary), None);
    primary.confirm(&[1]);
    assert_eq!(covered(&primary), Some((false, vec![Covered::Missing, Covered::Whole])));
    let report = Report { point: Some(1), volumes: [7].into(), suspect: [7].into(), ..Report::default() };
    primary.marks.report = Some(report.clone());
    primary.release(&[1]);
    primary.confirm(&[1]);
    assert_eq!(covered(&primary), Some((true, vec![Covered::Missing, Covered::Suspect])));
    primary.marks.report = Some(Report { is_damaged: true, ..report });
    assert_eq!(covered(&primary), None);
}

#[test]
fn a_flaw_covers_all_its_blocks_with_few_ranges() {
    let (mut random, mut flaw) = (Random::new(1), Flaw::default());
    let blocks = Vec::from_iter((0..200).map(|_| random.below(1 << 32)));
    blocks.iter().for_each(|block| flaw.add_blocks(*block..block + 1));
    assert!(flaw.spans.len() == 16 && flaw.spans.is_sorted_by(|one, next| one.end < next.start));
    assert!(blocks.iter().all(|block| flaw.blocks().any(|range| range.contains(block))));
}

#[test]
fn only_new_damage_restarts_a_search() {
    let searched = Alarm { found_millis: 5, lost_segments: 2, cursor: None };
    let restarts = |(millis, lost)| searched.after(millis, lost).cursor.is_some();
    assert_eq!([(5, Some(2)), (0, None), (6, None), (5, Some(3))].map(restarts), [false, false, true, true]);
    assert!(searched.after(5, Some(0)).after(5, Some(1)).cursor.is_some());
}

#[test]
fn blocks_that_neither_site_can_read_differ() {
    let (one, other, blocks) = (Some("a".to_owned()), Some("b".to_owned()), [0..1, 4..7]);
    let ours = [one.clone(), None, one.clone(), one.clone()];
    let theirs = [other.clone(), None, other, one];
    assert_eq!(digests::differing(&blocks, 1, &ours, &theirs), Some(vec![0..1, 4..6]));
    assert_eq!(digests::differing(&blocks, 1, &ours, &theirs[1..]), None);
}
