//! Corrects the estimated cost of each background task by the time that the driver has measured.
//!
//! A task counts steps and bytes, and their real cost varies several times over with the CPU, the size of the values
//! and TLS. The driver times the parts of an iteration in which background tasks run. Each such *sample* moves the
//! *cost factors* of those tasks towards the ratio of the measured to the charged time.

use std::time::Duration;

use super::policy::{QUANTUM, Task, UNIT_NANOS};

/// The cost factor of a task whose estimates are right.
const ONE: u32 = 256;

/// The range of a cost factor. The upper bound keeps a task going on a host that often takes the CPU away.
const FACTOR_MIN: u32 = ONE / 2;
const FACTOR_MAX: u32 = 8 * ONE;

/// A sample with fewer units mostly measures the overhead of the iteration.
const SAMPLE_UNITS_MIN: u32 = 256;

/// A sample counts as at most this many times its charged time, because the thread may have been preempted.
const RATIO_MAX: f32 = 4.0;

/// The weight of a sample of one [`QUANTUM`]. The weight grows with the size of a sample, so that the charged and the
/// measured times agree in their sums, even if a task alternates between cheap and expensive slices.
const GAIN: f32 = 0.125;

/// The size in quanta from which all samples have the same weight.
const SAMPLE_QUANTA_MAX: f32 = 3.0;

/// The cost factors of all tasks, and the sample that is being taken.
#[derive(Debug)]
pub(super) struct Costs {
    /// The factors, in multiples of 1/[`ONE`].
    factors: [u32; Task::ALL.len()],
    /// The units that each task has been charged in the current sample. It is `None` outside a usable sample.
    sample: Option<[u32; Task::ALL.len()]>,
}

impl Costs {
    pub(super) fn new() -> Costs {
        Costs { factors: [ONE; _], sample: None }
    }

    /// Returns the units to charge for work of `task` that is estimated at `units`.
    #[inline]
    pub(super) fn correct(&self, task: Task, units: u64) -> u32 {
        let corrected = units.saturating_mul(self.factors[task as usize].into()).div_ceil(ONE.into());
        u32::try_from(corrected).unwrap_or(u32::MAX)
    }

    /// Returns the number of steps that use up `units`, rounded up.
    #[inline]
    pub(super) fn steps_in(&self, task: Task, units: u32) -> u32 {
        let step = u64::from(task.step_units() * self.factors[task as usize]);
        (u64::from(units) * u64::from(ONE)).div_ceil(step) as u32
    }

    pub(super) fn begin_sample(&mut self) {
        self.sample = Some([0; _]);
    }

    #[inline]
    pub(super) fn discard_sample(&mut self) {
        self.sample = None;
    }

    #[inline]
    pub(super) fn on_charged(&mut self, task: Task, units: u32) {
        if let Some(sample) = &mut self.sample {
            sample[task as usize] = sample[task as usize].saturating_add(units);
        }
    }

    /// Ends the sample, whose work took `elapsed`. It counts only if the calibrated tasks did most of that work.
    pub(super) fn end_sample(&mut self, elapsed: Duration) {
        let Some(sample) = self.sample.take() else { return };
        let calibrated = || Task::ALL.into_iter().filter(|task| task.is_calibrated());
        let total: f32 = sample.iter().map(|units| *units as f32).sum();
        let of_calibrated: f32 = calibrated().map(|task| sample[task as usize] as f32).sum();
        if of_calibrated < (0.75 * total).max(SAMPLE_UNITS_MIN as f32) {
            return;
        }
        let ratio = (elapsed.as_nanos() as f32 / (total * UNIT_NANOS as f32)).min(RATIO_MAX);
        let gain = GAIN * (total / QUANTUM as f32).min(SAMPLE_QUANTA_MAX);
        for task in calibrated() {
            let (factor, weight) = (&mut self.factors[task as usize], sample[task as usize] as f32 / total);
            let moved = *factor as f32 * (1.0 + gain * weight * (ratio - 1.0));
            *factor = (moved.round() as u32).clamp(FACTOR_MIN, FACTOR_MAX);
        }
    }
}
