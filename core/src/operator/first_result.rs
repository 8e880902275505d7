//! `first_result` and `final_result`: choose one update of each result of a window for the stages that follow.

use super::keyed::{Key, Keyed, keys_default};
use super::reach::Reach;
use super::sorted::Sorted;
use super::traits::{Keeps, Traits, Updates, Values};
use super::watermark::{self, Beat, Clock, PASS_STEP_MAX, TimeSettings, WAIT_MAX, Watermarks};
use super::{BuildError, Item, Lead, Operator, Out, Table, load, save};
use crate::format_level::FormatLevel;
use crate::gap::Gap;
use crate::hash::digest;
use crate::origin::{Origin, OriginId};
use crate::progress::{News, Progress};
use crate::registry::STATE_PARTIAL;

/// Maximum number of results whose final update is still expected. Beyond that, the oldest is forgotten.
const OPEN_MAX: usize = 1 << 18;

/// Passes what it gets. The engine offers it no provisional results.
struct Final;

pub(super) fn last() -> Box<dyn Operator> {
    Box::new(Final)
}

impl Operator for Final {
    fn traits(&self) -> Traits {
        Traits {
            updates: Updates::ChooseFinal,
            is_plain: true,
            ..Traits::stateless(Values::Input)
        }
    }

    fn on_item(&mut self, _port: usize, item: Item, out: &mut Out) {
        out.emit(item);
    }
}

/// The later stages must not wait for the origins either. So each key, whose first results are in order, is an origin
/// behind this stage. It advances with those results, and with the watermark that the key has here.
struct First {
    /// The time and the id of each result that has passed while it was provisional.
    open: Sorted<(i64, u64), ()>,
    /// The time of the last result of each key whose origin has not ended.
    last: Keyed<i64>,
    watermarks: Watermarks,
    /// Whether a later stage takes progress.
    is_leading: bool,
}

pub(super) fn first() -> Result<Box<dyn Operator>, BuildError> {
    Ok(Box::new(First {
        open: Sorted::default(),
        last: Keyed::new(keys_default()),
        watermarks: Watermarks::new(Clock::compile(&TimeSettings::default())?),
        is_leading: false,
    }))
}

fn origin_of(key: &Key) -> Origin {
    let name = digest(&[b"first", key.as_deref().unwrap_or_default().as_bytes()]);
    OriginId::local(name).into()
}

impl First {
    /// Whether an item is the first update of its result. It then stops being provisional.
    fn is_first(&mut self, item: &mut Item) -> bool {
        let id = (item.time, std::mem::take(&mut item.result));
        if !std::mem::take(&mut item.is_provisional) {
            return self.open.remove(&id).is_none();
        }
        if self.open.get(&id).is_some() {
            return false;
        }
        let oldest = self.open.range(..).next().map(|(oldest, ())| oldest);
        if let Some(oldest) = oldest.filter(|_| self.open.len() >= OPEN_MAX) {
            self.open.remove(&oldest);
        }
        self.open.insert(id, ());
        item.mark(STATE_PARTIAL);
        true
    }

    /// Pass on the progress of the keys that are due. That gets rarer with the time since their last result.
    fn pass_on(&mut self, out: &mut Out) {
        while let Some((key, _)) = self.watermarks.take_due() {
            let watermark = self.watermarks.of_key(&key);
            let last = self.last.get(&key).map_or(watermark, |entry| entry.state);
            let quiet = watermark.saturating_sub(last);
            let mut progress = Progress::reached(&origin_of(&key), watermark.saturating_add(1));
            if quiet < WAIT_MAX {
                let pause = (quiet / 8).clamp(1, PASS_STEP_MAX);
                (self.watermarks).schedule(&key, watermark.saturating_add(pause));
            } else {
                self.last.remove(&key);
                progress.news = News::Ended;
            }
            out.progress(progress);
        }
        self.watermarks.pass_on(out);
    }
}

impl Operator for First {
    fn traits(&self) -> Traits {
        Traits {
            updates: Updates::Choose,
            reach: Reach::Closed,
            ..Traits::on_event_time(Keeps::Progress, Values::Input)
        }
    }

    fn lead(&mut self, lead: Lead) {
        self.is_leading = lead.beat.is_some();
    }

    fn beat_of(&self, port: usize) -> Option<Beat> {
        self.watermarks.clock.beat_of(port)
    }

    fn on_item(&mut self, _port: usize, mut item: Item, out: &mut Out) {
        let (key, time) = (item.key.clone(), item.time);
        if self.is_leading
            && let Some(arrival) = self.watermarks.arrive(0, &key, &item, time, out)
        {
            self.watermarks.advance(&arrival, out);
        }
        if self.is_first(&mut item) {
            item.origin = origin_of(&key);
            out.emit(item);
            if self.is_leading {
                self.last.touch(&key).state = time;
                self.watermarks.schedule(&key, time);
            }
        }
        self.pass_on(out);
    }

    fn on_progress(&mut self, port: usize, mut progress: Progress, out: &mut Out) {
        if let News::Gap(gap) = &progress.news {
            // The results no longer name the writer.
            let news = News::Gap(Gap {
                scope: gap.scope.clone().without_writer(),
                ..gap.clone()
            });
            out.progress(Progress { news, ..progress });
        } else if let News::Outage(outage) = &mut progress.news {
            outage.leave_writer();
            out.progress(progress);
        } else if self.is_leading {
            self.watermarks.take_progress(port, progress, out);
            self.pass_on(out);
        }
    }

    fn tables(&mut self) -> Vec<&mut dyn Table> {
        self.watermarks
            .with_tables([&mut self.open, &mut self.last])
    }

    fn save(&self, _level: FormatLevel) -> Result<Vec<u8>, BuildError> {
        save(&self.watermarks.state)
    }

    fn load(&mut self, state: &[u8]) -> Result<(), BuildError> {
        self.watermarks.load(load::<watermark::State>(state)?);
        Ok(())
    }

    fn savepoint(&mut self) -> Result<Vec<u8>, BuildError> {
        self.tables().into_iter().for_each(Table::savepoint);
        self.watermarks.savepoint();
        Ok(Vec::new())
    }

    fn roll_back(&mut self, _own: &[u8]) -> Result<(), BuildError> {
        self.watermarks.roll_back();
        self.tables().into_iter().for_each(Table::roll_back);
        Ok(())
    }
}
