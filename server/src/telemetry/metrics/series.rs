//! Small adapters around the `prometheus` types: optional series, mirrored totals and bounded label sets.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use prometheus::{CounterVec, GaugeVec, IntCounter};

const NO_LABELS: &[&str] = &[];

/// A gauge that is omitted from the output until it is first set.
///
/// It is a vector without labels, whose only series is created on first use. Each update costs a lookup, so
/// it is not meant for the request path.
#[derive(Clone, Debug)]
pub(crate) struct OptionalGauge(pub(super) GaugeVec);

impl OptionalGauge {
    pub(crate) fn set(&self, value: f64) {
        self.0.with_label_values(NO_LABELS).set(value);
    }

    /// Sets the gauge to 1 or 0.
    pub(crate) fn set_flag(&self, flag: bool) {
        self.set(f64::from(u8::from(flag)));
    }

    /// Adds `delta`, which may be negative. A gauge that was never set counts as 0.
    pub(crate) fn add(&self, delta: f64) {
        self.0.with_label_values(NO_LABELS).add(delta);
    }

    /// Sets the gauge, or omits it again if `value` is `None`.
    pub(super) fn set_or_omit(&self, value: Option<f64>) {
        match value {
            Some(value) => self.set(value),
            None => self.0.reset(),
        }
    }
}

/// A counter whose total is kept by the kernel. It is omitted while that total cannot be read.
#[derive(Clone, Debug)]
pub(crate) struct OptionalCounter(pub(super) CounterVec);

impl OptionalCounter {
    /// Replaces the total. This is not atomic, so the caller must hold the registry's lock.
    pub(super) fn set_or_omit(&self, total: Option<f64>) {
        self.0.reset();
        if let Some(total) = total {
            self.0.with_label_values(NO_LABELS).inc_by(total);
        }
    }
}

/// Raises `counter` to `total`. Only one thread may update the counter.
pub(super) fn set_total(counter: &IntCounter, total: u64) {
    counter.inc_by(total.saturating_sub(counter.get()));
}

/// The part of a shared metric that one thread has contributed so far.
///
/// The dispatcher of each thread keeps its own totals. To sum them, each thread adds only the change since
/// its previous update.
#[derive(Debug, Default)]
pub(super) struct Contribution(Cell<u64>);

impl Contribution {
    /// Makes `total` this thread's contribution to `counter`.
    pub(super) fn update_counter(&self, counter: &IntCounter, total: u64) {
        counter.inc_by(total.saturating_sub(self.0.replace(total)));
    }

    /// Makes `value` this thread's contribution to `gauge`.
    pub(super) fn update_gauge(&self, gauge: &OptionalGauge, value: u64) {
        gauge.add(value as f64 - self.0.replace(value) as f64);
    }
}

/// Maximum number of label combinations in a [`SeriesCache`]. Some label values come from the network, and
/// must not be able to exhaust memory.
const SERIES_MAX: usize = 128;

/// The label value of the series that combines everything beyond [`SERIES_MAX`].
const OVERFLOW_LABEL: &str = "other";

/// One thread's handles to the series of a metric with `LABELS` labels.
#[derive(Debug)]
pub(super) struct SeriesCache<S, const LABELS: usize>(RefCell<BTreeMap<[String; LABELS], Rc<S>>>);

impl<S, const LABELS: usize> Default for SeriesCache<S, LABELS> {
    fn default() -> Self {
        SeriesCache(RefCell::default())
    }
}

impl<S, const LABELS: usize> SeriesCache<S, LABELS> {
    /// Returns the series with the label values `labels`, calling `create` if it is new. Once the cache is
    /// full, all new combinations share one series whose labels are all `other`.
    pub(super) fn get(&self, mut labels: [String; LABELS], create: impl FnOnce(&[String]) -> S) -> Rc<S> {
        let mut series = self.0.borrow_mut();
        if series.len() >= SERIES_MAX && !series.contains_key(&labels) {
            labels.fill(OVERFLOW_LABEL.to_owned());
        }
        Rc::clone(series.entry(labels).or_insert_with_key(|labels| Rc::new(create(labels))))
    }

    /// Calls `visit` for every series.
    pub(super) fn for_each(&self, mut visit: impl FnMut(&S)) {
        self.0.borrow().values().for_each(|series| visit(series));
    }
}

#[cfg(test)]
mod tests {
    use prometheus::{IntCounterVec, Opts};

    use super::*;

    #[test]
    fn label_combinations_beyond_the_limit_share_one_series() {
        let counters = IntCounterVec::new(Opts::new("m", "help"), &["v"]).unwrap();
        let cache = SeriesCache::default();
        let get = |label: usize| cache.get([label.to_string()], |labels| counters.with_label_values(labels));
        (0..SERIES_MAX + 50).for_each(|label| get(label).inc());
        assert_eq!(cache.0.borrow().len(), SERIES_MAX + 1);
        assert_eq!(counters.with_label_values(&[OVERFLOW_LABEL]).get(), 50);
        get(0).inc();
        assert_eq!(get(0).get(), 2);
    }
}
