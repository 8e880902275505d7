//! Checks the guarantees of MB1 with random and with hostile input.

use std::sync::Arc;

use meshfold_core::batch::{Columns, columns, decode, edit_meta, encode, scan};
use meshfold_core::event::revision::{Revision, Version};
use meshfold_core::event::{Event, EventId, Extra, ParentRange};
use meshfold_core::format_level::FormatLevel;
use meshfold_core::origin::{BY_DEVICE, BY_KEY, FLAGS, Origin, OriginId};
use meshfold_core::taint::{join, normalize};
use meshfold_core::text::{TEXT_BYTES_MAX, fitted};
use proptest::prelude::*;

const ROUTE: [u8; 8] = *b"route001";
const PRODUCER: [u8; 8] = *b"producer";
const LIFE: [u8; 8] = *b"life0001";

fn text() -> impl Strategy<Value = Option<Arc<str>>> {
    prop::option::of("[a-z0-9é]{0,12}".prop_map(Into::into))
}

fn origin() -> impl Strategy<Value = Origin> {
    let ids = prop::collection::vec(
        (..u64::MAX, 1u64..).prop_map(|(source, name)| OriginId {
            source,
            ..OriginId::local(name)
        }),
        1..4,
    );
    let named =
        (ids, 0..=FLAGS, 1u16.., any::<i64>()).prop_map(|(ids, flags, epoch, published)| Origin {
            published,
            id: ids[0],
            others: (ids.len() > 1).then(|| ids[1..].into()),
            flags: flags & !(BY_KEY | BY_DEVICE),
            epoch,
        });
    prop_oneof![Just(Origin::LOCAL), named]
}

fn revision() -> impl Strategy<Value = Revision> {
    (0..4, 1u64.., 1u64..).prop_map(|(kind, seq, stamp)| {
        let first = EventId {
            producer: PRODUCER,
            incarnation: LIFE,
            route: ROUTE,
            seq,
        };
        match kind {
            0 => Revision::Addition,
            1 => Revision::Overlap,
            2 => Revision::Replacement(Version { first, stamp }),
            _ => Revision::Withdrawal(Version { first, stamp }),
        }
    })
}

prop_compose! {
    fn event()(
        time in any::<i64>(), ingest in any::<i64>(), logical in any::<u64>(), epoch in any::<u64>(), qos in any::<u8>(),
        trace in prop::option::of(any::<[u8; 16]>()), cause in prop::option::of(1u64..), key in text(), correlation in text(),
        operator in text(), labels in prop::collection::vec("[a-z]{0,5}".prop_map(Into::into), 0..4),
        parents in prop::collection::vec((any::<[u8; 8]>(), 1u64..1000, 0u64..1000), 0..5), taints in any::<u64>(),
        payload in prop::option::of(prop::collection::vec(any::<u8>(), 0..40)), sampled in any::<bool>(),
        state in prop::option::of("[a-z=,]{1,20}"), origin in origin(), result in prop::option::of((1u64.., any::<bool>())),
        width in prop::option::of(any::<u64>()), reading in prop_oneof![Just(0), any::<u64>()], revision in prop::option::of(revision()),
    ) -> Event {
        let (result, is_provisional) = result.unwrap_or_default();
        let extra = Extra {
            logical, epoch, qos, trace, origin, result, is_provisional, reading,
            revision: revision.map(Arc::new),
            causality: cause.map(|seq| EventId { producer: PRODUCER, incarnation: LIFE, route: ROUTE, seq }),
            context: meshfold_core::trace_context::TraceContext::of_state(state.map(Into::into)).held(),
            key, correlation, operator, labels,
            parents: parents.into_iter().map(|(tag, first, more)| ParentRange {
                producer: tag, incarnation: tag, route: tag, first, last: first + more, step: if more > 0 && more % 3 == 0 { 3 } else { 1 },
            }).collect::<Vec<_>>().into(),
            ..Extra::default()
        };
        let mut event = Event {
            route: ROUTE, producer: PRODUCER, incarnation: LIFE, time, ingest, sampled, taints: normalize(taints),
            extra: extra.held(),
            payload: payload.filter(|_| !matches!(revision, Some(Revision::Withdrawal(_)))).map(Into::into),
            ..Event::default()
        };
        if let Some(width) = width {
            event.set_window_start(time.saturating_sub_unsigned(width));
        }
        event
    }
}

fn batch() -> impl Strategy<Value = Vec<Arc<Event>>> {
    (1u64..u64::MAX / 2, prop::collection::vec(event(), 1..6)).prop_map(|(first, events)| {
        let number = |(place, event): (usize, Event)| {
            Arc::new(Event {
                seq: first + place as u64,
                ..event
            })
        };
        events.into_iter().enumerate().map(number).collect()
    })
}

#[test]
fn a_root_event_carries_no_trace_and_gets_its_own_back() {
    let event = Event {
        route: ROUTE,
        producer: PRODUCER,
        incarnation: LIFE,
        seq: 7,
        ..Event::default()
    };
    let (meta, payload) = encode(&[Arc::new(event.clone())], FormatLevel::UNRESTRICTED);
    assert_eq!(meta.len(), 6);
    let back = decode(&meta, Some(&payload), ROUTE, PRODUCER, LIFE).expect("own encoding");
    assert_eq!(back[0].trace(), event.usual_trace());
    // This value follows from docs/reference/batch-format.md. It is fixed here, so that the format does not change by accident.
    assert_eq!(
        u128::from_be_bytes(event.trace()),
        0x8b08_fd16_e1f4_17de_51ed_dda6_311e_7ec4
    );
}

/// A text around the limit, or far beyond it.
fn long_text() -> impl Strategy<Value = Arc<str>> {
    let size = prop_oneof![TEXT_BYTES_MAX - 20..TEXT_BYTES_MAX + 4, Just(20_000)];
    (size, "[aé漢]{0,8}").prop_map(|(size, end)| format!("{}{end}", "k".repeat(size)).into())
}

proptest! {
    #[test]
    fn no_event_makes_its_batch_unreadable(
        mut events in batch(), at in any::<prop::sample::Index>(), text in long_text(), count in 0usize..70, seq in 0u64..2,
    ) {
        let place = at.index(events.len());
        let extra = Arc::make_mut(&mut events[place]).extra_mut();
        for field in [&mut extra.key, &mut extra.correlation, &mut extra.clock, &mut extra.operator, &mut extra.payload_ref] {
            *field = Some(text.clone());
        }
        let id = EventId { producer: PRODUCER, incarnation: LIFE, route: ROUTE, seq };
        extra.labels = vec![text.clone()];
        extra.guards = vec!["checked".into(); count];
        extra.parents = vec![id.range(); count].into();
        extra.causality = Some(id);
        let (meta, payload) = encode(&events, FormatLevel::UNRESTRICTED);
        prop_assert!(meta.len() < 7 * TEXT_BYTES_MAX + 8192);
        let mut back = decode(&meta, Some(&payload), ROUTE, PRODUCER, LIFE).expect("own encoding");
        let key = back.remove(place).key.clone().expect("a key");
        prop_assert!(key.len() <= TEXT_BYTES_MAX);
        prop_assert_eq!(key == text, text.len() <= TEXT_BYTES_MAX);
        events.remove(place);
        prop_assert!(back.iter().eq(events.iter().map(|event| &**event)));
    }

    #[test]
    fn shortened_texts_stay_different(a in long_text(), b in long_text()) {
        prop_assert_eq!(fitted(&a) == fitted(&b), a == b);
    }

    #[test]
    fn what_was_encoded_decodes_to_the_same(events in batch()) {
        let (meta, payload) = encode(&events, FormatLevel::UNRESTRICTED);
        let back = decode(&meta, Some(&payload), ROUTE, PRODUCER, LIFE).expect("own encoding");
        let plain: Vec<Event> = events.iter().map(|event| (**event).clone()).collect();
        prop_assert_eq!(back, plain);
    }

    #[test]
    fn editing_a_section_equals_encoding_the_edited_events(mut events in batch(), origin in origin()) {
        let edit = |event: &mut Event| {
            event.extra_mut().guards.push("checked".into());
            if event.seq.is_multiple_of(2) {
                event.time /= 2;
                event.extra_mut().origin.clone_from(&origin);
            }
        };
        let (meta, _) = encode(&events, FormatLevel::UNRESTRICTED);
        events.iter_mut().map(Arc::make_mut).for_each(edit);
        prop_assert_eq!(edit_meta(&meta, edit), Ok(encode(&events, FormatLevel::UNRESTRICTED).0));
        prop_assert!(edit_meta(&meta[..meta.len() - 1], edit).is_err());
    }

    #[test]
    fn a_scan_finds_the_same_events_as_decoding(events in batch(), mask in any::<u64>()) {
        let (meta, payload) = encode(&events, FormatLevel::UNRESTRICTED);
        let mut rows = Vec::new();
        scan::each(&meta, |row| rows.push((row.time, row.key.map(Arc::from)))).expect("own encoding");
        prop_assert_eq!(rows, events.iter().map(|e| (e.time, e.key.clone())).collect::<Vec<_>>());
        let indices: Vec<_> = (0..events.len()).filter(|index| mask >> (index % 64) & 1 == 1).collect();
        let selected = scan::decode_at(&meta, Some(&payload), (ROUTE, PRODUCER, LIFE), &indices);
        prop_assert_eq!(selected, Ok(indices.iter().map(|index| (*events[*index]).clone()).collect()));
    }

    #[test]
    fn a_truncated_batch_is_refused(events in batch(), cut in any::<prop::sample::Index>()) {
        let (meta, payload) = encode(&events, FormatLevel::UNRESTRICTED);
        let short = cut.index(meta.len());
        prop_assert!(decode(&meta[..short], Some(&payload), ROUTE, PRODUCER, LIFE).is_err());
    }

    #[test]
    fn whatever_decodes_encodes_to_the_same_bytes(events in batch(), at in any::<prop::sample::Index>(), bit in 0u8..8) {
        let (mut meta, payload) = encode(&events, FormatLevel::UNRESTRICTED);
        let place = at.index(meta.len());
        meta[place] ^= 1 << bit;
        if let Ok(decoded) = decode(&meta, Some(&payload), ROUTE, PRODUCER, LIFE) {
            let again: Vec<_> = decoded.into_iter().map(Arc::new).collect();
            prop_assert_eq!(encode(&again, FormatLevel::UNRESTRICTED), (meta, payload));
        }
    }

    #[test]
    fn columns_say_what_the_events_do_or_nothing(
        first in 1u64..1 << 40, times in prop::collection::vec(any::<i64>(), 1..9), taints in any::<u64>(),
        at in any::<prop::sample::Index>(), flip in any::<Option<u8>>(),
    ) {
        let event = |(place, time): (usize, &i64)| Arc::new(Event {
            route: ROUTE, producer: PRODUCER, incarnation: LIFE, time: *time, seq: first + place as u64,
            taints: normalize(taints), payload: Some(vec![7; place * 60].into()), ..Event::default()
        });
        let events: Vec<_> = times.iter().enumerate().map(event).collect();
        let (mut meta, mut payload) = encode(&events, FormatLevel::UNRESTRICTED);
        if let Some(bits) = flip {
            let place = at.index(meta.len() + payload.len());
            let mut both = meta.iter_mut().chain(payload.iter_mut());
            *both.nth(place).expect("a byte") ^= bits;
        }
        let decoded = decode(&meta, Some(&payload), ROUTE, PRODUCER, LIFE);
        match columns(&meta, &payload) {
            Some(Columns { first, times, taints, values }) => {
                let decoded = decoded.expect("columns are a batch");
                prop_assert_eq!(decoded.len(), times.len());
                for (place, event) in decoded.iter().enumerate() {
                    prop_assert_eq!((event.seq, event.time), (first + place as u64, times[place]));
                    prop_assert_eq!((event.taints, &event.extra, event.sampled), (taints, &None, false));
                    let (start, len) = values[place];
                    prop_assert_eq!(event.payload.as_deref(), Some(&payload[start..start + len]));
                }
            }
            None => prop_assert!(flip.is_some(), "a plain batch is columns"),
        }
    }

    #[test]
    fn random_bytes_never_panic(meta in prop::collection::vec(any::<u8>(), 0..200), payload in prop::collection::vec(any::<u8>(), 0..200)) {
        let _ = decode(&meta, Some(&payload), ROUTE, PRODUCER, LIFE);
        let _ = decode(&meta, None, ROUTE, PRODUCER, LIFE);
        let _ = columns(&meta, &payload);
        let _ = scan::decode_at(&meta, Some(&payload), (ROUTE, PRODUCER, LIFE), &[0, 2]);
    }

    #[test]
    fn joining_taints_is_commutative_associative_and_idempotent(a in any::<u64>(), b in any::<u64>(), c in any::<u64>()) {
        prop_assert_eq!(join(a, b), join(b, a));
        prop_assert_eq!(join(join(a, b), c), join(a, join(b, c)));
        prop_assert_eq!(join(a, a), normalize(a));
    }
}
