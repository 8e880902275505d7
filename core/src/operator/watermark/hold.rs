//! Limits the total time for which the producers of one route hold the watermark back while most routes are up to date.
//!
//! `lag.rs` waits for a source that is new or is catching up, and a malicious device can always appear to be either.
//! The hold is charged to the route, because a device can invent producers but cannot write to the routes of others.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::lag::CATCH_UP_REVIEWS;
use super::{Arrival, STAGE, Standing, Watermark};
use crate::operator::Out;
use crate::operator::producers::ProducerFault;

/// The producers are reported after this many consecutive reviews.
const REPORT_REVIEWS: i64 = 4;
/// They count as lagging after this many. An upload that is waited for needs half of that at a constant rate.
const HOLD_REVIEWS_MAX: i64 = 2 * CATCH_UP_REVIEWS;

/// For how many consecutive reviews a route has had an active source that is behind, and the time that it must reach.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Hold {
    reviews: i64,
    target: i64,
}

impl Watermark {
    /// Charge one review to each route with an active source that is before the target of its port.
    pub(super) fn charge_holds(&mut self, targets: &BTreeMap<usize, i64>, patience: i64, now: i64) {
        let previous = std::mem::take(&mut self.holds);
        for (&(port, producer, route), source) in &mut self.sources {
            source.resume(now);
            let is_active =
                !source.is_idle(patience, now) && source.standing != Standing::LeftBehind;
            if let Some(&target) = targets.get(&port)
                && producer != STAGE
                && is_active
                && source.time < target
            {
                let reviews = previous.get(&(port, route)).map_or(0, |hold| hold.reviews) + 1;
                self.holds.insert((port, route), Hold { reviews, target });
                if reviews >= HOLD_REVIEWS_MAX {
                    source.lags_until = Some(target);
                }
            }
        }
    }

    /// Report the producer of an item if it takes part in a long hold.
    #[inline]
    pub(super) fn report_hold(&self, arrival: &Arrival, out: &mut Out) {
        let key = arrival.key();
        if let Some(hold) = self.holds.get(&(key.0, key.2))
            && hold.reviews >= REPORT_REVIEWS
            && let Some(source) = self.sources.get(&key)
            && source.time < hold.target
        {
            arrival.blame(ProducerFault::Holds, out);
        }
    }
}
