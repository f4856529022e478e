//! Finds the clients and key prefixes that cause the most requests and bytes, in bounded memory.
//!
//! Each thread has one [`UsageMeter`], to which the gRPC layer reports its traffic. The server takes a
//! [`UsageReport`] from each meter about once per second, and merges the recent ones for `kontiki top` and the
//! status page. `docs/internals/service.md#usage-accounting` explains the design and its errors.
//!
//! | module | responsibility |
//! |---|---|
//! | `origin` | the client and the key that a call is attributed to |
//! | `meter` | sampling, so that most calls cost only a decrement |
//! | `heavy_hitters` | a table of fixed size that keeps the largest counts |
//! | `report` | the JSON form of the results, and the merging of threads and members |

mod heavy_hitters;
mod meter;
mod origin;
mod report;

pub use heavy_hitters::Traffic;
pub use meter::{KeyFinder, UsageMeter};
pub use origin::{CallOrigin, ClientInfo, KeyHead};
pub use report::{ClientUsage, Measure, PortUsage, PrefixUsage, Rates, UsageReport};
