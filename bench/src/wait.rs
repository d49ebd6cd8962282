//! Waits for something that the brokers do in their own time.

use std::time::{Duration, Instant};

use anyhow::{Result, bail};

/// The polling interval of [`wait_until`].
const STEP: Duration = Duration::from_millis(2);
/// The timeout of [`wait_until`]. Detecting a kill takes `--peer-idle-timeout-ms`, so this must be longer.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);

pub(crate) fn wait_until(what: &str, is_so: impl FnMut() -> Result<bool>) -> Result<()> {
    wait_until_every(STEP, what, is_so)
}

/// Like [`wait_until`], for a question that is too costly to ask so often.
pub(crate) fn wait_until_every(
    period: Duration,
    what: &str,
    mut is_so: impl FnMut() -> Result<bool>,
) -> Result<()> {
    let deadline = Instant::now() + PATIENCE;
    while !is_so()? {
        if Instant::now() >= deadline {
            bail!("{what} did not come within {PATIENCE:?}");
        }
        std::thread::sleep(period);
    }
    Ok(())
}
