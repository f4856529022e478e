//! Checks the server under a Kubernetes-like load. The scenario and its assertions are in [`soak`].

use anyhow::Result;
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::scenarios::soak::{self, Options};

use crate::subject;

/// The usual size includes compactions, expired events and resumed watchers. Only the large size, which takes
/// two hours, also verifies that the server's resource usage does not grow.
#[test]
#[ignore = "runs for four minutes"]
fn load_of_api_servers_gets_correct_responses_and_events() -> Result<()> {
    let scratch = Scratch::new("soak")?;
    let options =
        Options { minutes: subject::size(4, 120), rate: 500, table: scratch.path().join("soak.md") };
    soak::run(&subject::default()?, &options).map(drop)
}
