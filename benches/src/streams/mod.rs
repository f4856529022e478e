//! Who asks for more than unary calls: watchers, renewals of leases, reads of many keys, and Kubernetes' mix, as closed
//! loops over the generator's connections.

mod calls;
mod fields;
mod mix;
mod reads;
mod renewals;
mod watch;

pub use mix::{Mix, MixPlan};
pub use reads::{ReadPlan, Reads, read};
pub use renewals::{RenewalPlan, Renewals};
pub use watch::{Audience, WatchPlan, Watchers};
