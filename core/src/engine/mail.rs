//! Mailboxes as edges: incoming events, entries that go to sinks, to the dead-letter route or to disk.

use std::sync::Arc;

use super::{Engine, Kind, TurnAction};
use crate::event::Event;
use crate::item::Item;
use crate::mailbox::Mailbox;
use crate::value::Value;

/// The name of the group member that stands for a connected route.
const SINK_MEMBER: &str = "sink";

/// A mailbox with its routes.
pub struct Mail {
    /// The mailbox.
    pub mailbox: Mailbox,
    /// Groups whose entries are published on a route: (group, member, route).
    pub sinks: Vec<(String, String, usize)>,
    /// The route for entries that no consumer could handle.
    pub dead_letter_route: Option<usize>,
    turn: usize,
    joined: usize,
}

impl Mail {
    /// Create a mailbox without consumers.
    pub fn new(mailbox: Mailbox, dead_letter_route: Option<usize>) -> Self {
        Self {
            mailbox,
            sinks: Vec::new(),
            dead_letter_route,
            turn: 0,
            joined: 0,
        }
    }
}

impl Engine {
    /// Return the mailbox of an edge.
    pub fn mail(&mut self, id: u32) -> Option<&mut Mail> {
        match self.edges.get_mut(&id).map(|edge| &mut edge.kind) {
            Some(Kind::Mail(mail)) => Some(mail),
            _ => None,
        }
    }

    /// Put an event into a mailbox.
    pub(super) fn post(&mut self, id: u32, event: &Arc<Event>) {
        let now = self.now;
        let Some(mail) = self.mail(id) else { return };
        let bytes = event.payload.as_ref().map_or(0, |payload| payload.len());
        if mail.mailbox.spills(bytes) {
            mail.mailbox.offer_apart(event);
            self.spills.push_back((id, event.clone()));
            return;
        }
        let stored = mail.mailbox.offer(event.clone(), now, true);
        self.announce(id, stored);
    }

    fn announce(&mut self, id: u32, stored: bool) {
        let Some(mail) = self.mail(id).filter(|_| stored) else {
            return;
        };
        let sinks = !mail.sinks.is_empty();
        let deadline = mail.mailbox.deadline();
        if sinks {
            self.mail.push_back(id);
        } else {
            self.wakes.push_back(id);
        }
        self.due = self.due.min(deadline.unwrap_or(i64::MAX));
    }

    /// Publish the entries of a group on a route, starting with the next turn. Returns the name of the new member.
    pub fn add_sink(&mut self, id: u32, group: &str, route: usize) -> Result<String, String> {
        let Some(mail) = self.mail(id) else {
            return Err("the mailbox is closed".into());
        };
        mail.joined += 1;
        let member = format!("{SINK_MEMBER} {}", mail.joined);
        mail.mailbox.join(group, &member)?;
        mail.sinks.push((group.into(), member.clone(), route));
        self.mail.push_back(id);
        Ok(member)
    }

    /// Remove a sink.
    pub fn remove_sink(&mut self, id: u32, member: &str) {
        let now = self.now;
        let Some(mail) = self.mail(id) else { return };
        if let Some(place) = mail.sinks.iter().position(|sink| sink.1 == member) {
            let (group, member, _) = mail.sinks.remove(place);
            mail.mailbox.leave(&group, &member, now);
        }
    }

    /// Pass one entry of a mailbox to one of its sinks. Returns None if there are no more entries.
    pub(super) fn deliver_mail(&mut self) -> Option<TurnAction> {
        while let Some(id) = self.mail.front().copied() {
            let now = self.now;
            let Some(mail) = self.mail(id) else {
                self.mail.pop_front();
                continue;
            };
            if mail.mailbox.spilled > 0 && mail.mailbox.fits(0) {
                return Some(TurnAction::Refill(id));
            }
            let Some((event, route)) = self.take_for_sink(id) else {
                self.mail.pop_front();
                continue;
            };
            let name = self.edges[&id].name.as_str().into();
            let mut item = Item::enter(&event, Value::None, 0);
            item.origin.make_implicit();
            item.ingest = item.ingest.max(now);
            if !self.within(id, route, item.taints) {
                continue;
            }
            if !self.begin_turn(route, item, event.payload.clone(), name) {
                self.fail(id, "the input queue of the graph is full".into());
            }
            return None;
        }
        None
    }

    /// Take the next entry of a mailbox for one of its routes. Entries for routes without credit stay in the mailbox.
    fn take_for_sink(&mut self, id: u32) -> Option<(Arc<Event>, usize)> {
        let now = self.now;
        let mut short = false;
        for _ in 0..self.mail(id)?.sinks.len() {
            let mail = self.mail(id)?;
            // Rotate, so that no sink starves if several share a group.
            let place = mail.turn % mail.sinks.len();
            mail.turn = mail.turn.wrapping_add(1);
            let route = mail.sinks[place].2;
            if !self.has_credit(route) {
                short = true;
                continue;
            }
            let mail = self.mail(id)?;
            let (group, member, _) = &mail.sinks[place];
            if let Some(delivery) = mail.mailbox.receive(group, member, now) {
                mail.mailbox.ack(delivery.ticket);
                return Some((delivery.event, route));
            }
        }
        if short {
            self.hold_mail(id);
        }
        None
    }

    /// Report whether an event of a mailbox was written to disk.
    pub fn spilled(&mut self, id: u32, event: &Event, kept: bool) {
        if let Some(mail) = self.mail(id) {
            mail.mailbox.spill(event, kept);
        }
        if kept {
            self.announce(id, true);
        } else {
            self.fail(id, "an event could not be written to disk".into());
        }
    }

    /// Put an event back into its mailbox. `record` is its number on disk.
    pub fn refill(&mut self, id: u32, event: Arc<Event>, record: u64) {
        let now = self.now;
        if let Some(mail) = self.mail(id) {
            let stored = mail.mailbox.back(event, record, now);
            self.announce(id, stored);
        }
    }

    /// Report that the events on disk cannot be read now. The sinks continue when another event arrives.
    pub fn give_up_refill(&mut self, id: u32) {
        self.mail.retain(|waiting| *waiting != id);
    }

    /// Continue after a consumer did something: forward dead letters, and find consumers that can continue.
    pub fn settle_mail(&mut self, id: u32) {
        let Some(mail) = self.mail(id) else { return };
        let dead_letter_route = mail.dead_letter_route;
        let dead_letters: Vec<_> = mail.mailbox.dead_letters.drain(..).collect();
        let deadline = mail.mailbox.deadline();
        self.due = self.due.min(deadline.unwrap_or(i64::MAX));
        self.wakes.push_back(id);
        for lost in dead_letters {
            let why = format!("{} dead letter: {}", self.name(id), lost.reason);
            if let Some(route) = dead_letter_route {
                let item = Item::enter(&lost.event, Value::None, 0);
                let name: Arc<str> = why.as_str().into();
                if self.within(id, route, item.taints)
                    && !self.begin_turn(route, item, lost.event.payload.clone(), name)
                {
                    self.fail(id, "the input queue of the graph is full".into());
                }
            }
            self.fail(id, why);
        }
    }

    pub(super) fn mail_deadlines(&self) -> impl Iterator<Item = i64> + '_ {
        self.edges.values().filter_map(|edge| match &edge.kind {
            Kind::Mail(mail) => mail.mailbox.deadline(),
            _ => None,
        })
    }

    /// End leases that have expired.
    pub(super) fn tick_mail(&mut self, now: i64) {
        let due: Vec<u32> = self
            .edges
            .iter()
            .filter(|(_, edge)| match &edge.kind {
                Kind::Mail(mail) => mail.mailbox.deadline().is_some_and(|at| at <= now),
                _ => false,
            })
            .map(|(id, _)| *id)
            .collect();
        for id in due {
            if let Some(mail) = self.mail(id) {
                mail.mailbox.tick(now);
            }
            self.settle_mail(id);
        }
    }
}
