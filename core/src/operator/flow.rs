//! What a stage does to origins, to their progress, and to the keys of gaps.

use super::{Out, Record};
use crate::expr::Expr;
use crate::gap::{Cause, Gap, Scope};
use crate::hash::digest;
use crate::key;
use crate::origin::{AHEAD, BOUNDED, EXPLICIT, NONE, Origin, OriginId, WriterId};
use crate::outage::Outage;
use crate::progress::News;
use crate::value::Value;

/// How the progress of origins passes a stage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Flow {
    /// That of the first input passes, because its items do at once.
    Pass,
    /// The stage has watermarks, and passes its own progress on.
    Take,
    /// It would overtake the items, so their own times count instead.
    Delay,
    /// The same, because the stage gives them other times.
    Retime,
    /// Like `Delay`, for results of several inputs, of which some may change rarely. Each device is one origin.
    Merge,
    /// A join of latest values. That of all durable inputs passes. Without those, it is like `Merge`.
    Combine,
    /// A template without a state. It passes to all outputs, unless results still wait.
    Fork,
}

impl Flow {
    /// Whether promises about event time pass.
    pub(crate) fn keeps_promises(self, out: &Out) -> bool {
        match self {
            Self::Pass | Self::Take | Self::Fork => true,
            Self::Combine => out.is_durable() && !out.is_live,
            Self::Delay | Self::Retime | Self::Merge => false,
        }
    }

    /// Adjust news that enters the stage.
    pub(crate) fn adjust(self, news: &mut News, out: &Out) {
        match news {
            _ if self.keeps_promises(out) => {}
            News::Clock { max_age, .. } => *max_age = max_age.without_promise(),
            News::Gap(gap) if self == Self::Retime => gap.retime(),
            News::Gap(gap) if self != Self::Delay && gap.scope == Scope::Writer => {
                gap.scope = Scope::All;
            }
            News::Outage(outage) if matches!(self, Self::Merge | Self::Combine) => {
                outage.leave_writer();
            }
            // The stored times say nothing about those that the stage will assign.
            News::Unread { since, .. } if self == Self::Retime => {
                *since = since.and(Some(i64::MIN));
            }
            _ => {}
        }
    }

    /// Adjust the origin of an item that enters the stage.
    #[inline]
    pub(crate) fn enter(self, item: &mut Record, out: &Out) {
        match self {
            Self::Pass | Self::Take => {}
            Self::Retime | Self::Merge if out.batch.is_some() => item.origin.flags |= EXPLICIT,
            Self::Fork | Self::Delay if out.batch.is_some() => {}
            Self::Fork if item.origin.has(BOUNDED) || item.origin.is_held() => {}
            Self::Fork => item.origin.make_implicit(),
            Self::Delay if !out.is_durable() => item.origin.make_implicit(),
            Self::Delay => item.origin.delay(item.time),
            Self::Retime => {
                Self::Delay.enter(item, out);
                item.origin.id = item.origin.retimed(item.key.as_deref());
                item.origin.flags &= !AHEAD;
            }
            Self::Combine if out.is_durable() => {
                if out.is_live {
                    item.origin.flags |= NONE;
                }
            }
            Self::Merge | Self::Combine => {
                let device = key::device(item.key.as_deref());
                let name = device.map_or(0, |device| digest(&[device.as_bytes()]));
                item.origin = Origin::from(OriginId::local(name));
            }
        }
    }
}

/// Which key a stage gives the items of an input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Keying {
    Same,
    /// The name of their device.
    Device,
    /// Any key of the same device.
    PerDevice,
    Any,
}

impl Keying {
    /// Return that of a stage whose keys are the results of an expression.
    pub(crate) fn by(expr: &Expr) -> Self {
        match expr {
            Expr::FullKey | Expr::Literal(Value::None) => Self::Same,
            Expr::Device => Self::Device,
            _ => Self::Any,
        }
    }

    /// Give an outage all keys that the values before it may have got. That of a backtest has no remote writer.
    pub(crate) fn adjust_outage(self, writer: WriterId, outage: &mut Outage) {
        if matches!(self, Self::Device | Self::Any) {
            outage.device = None;
        }
        match (self, &outage.gap.scope) {
            (Self::Same, _) | (_, Scope::Writer) => {}
            (_, Scope::Key(_)) if !writer.is_local() => outage.gap.scope = Scope::Writer,
            _ => outage.gap.scope = outage.device.clone().map_or(Scope::All, Scope::Device),
        }
    }

    /// Give a gap the keys that its events would have got.
    pub(crate) fn adjust(self, gap: &mut Gap) {
        gap.scope = match (self, &gap.scope, gap.scope.device()) {
            (Self::Same, ..) | (_, Scope::All, _) => return,
            (Self::Any, ..) => Scope::All,
            (Self::Device, Scope::Key(_), Some(device)) => {
                Scope::Key(Some(key::without_device(device.into())))
            }
            // Its writer has no keys, and no other scope has the names of the devices below a device.
            (Self::Device, Scope::Device(_), _) if gap.cause == Cause::Rebuild => Scope::All,
            (Self::PerDevice, _, Some(device)) => Scope::Device(device.into()),
            _ => Scope::Writer,
        };
    }
}
