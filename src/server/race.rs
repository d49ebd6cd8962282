//! Races the addresses of a name against each other.

use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::timeout;

/// Begins the next attempt when one fails or has had its `head_start`, and abandons none until one succeeds. So a silent
/// address hides no other, and an address that answers promptly is the only one tried. The errors are in the order in
/// which they came.
pub async fn first_success<T, E>(
    attempts: impl IntoIterator<Item = impl Future<Output = Result<T, E>>>,
    head_start: Duration,
) -> Result<T, Vec<E>> {
    let mut untried = attempts.into_iter();
    let mut running = FuturesUnordered::new();
    let mut errors = Vec::new();
    loop {
        running.extend(untried.next());
        match timeout(head_start, running.next()).await {
            Ok(Some(Ok(answer))) => return Ok(answer),
            Ok(Some(Err(error))) => errors.push(error),
            Ok(None) => return Err(errors),
            Err(_still_running) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test]
    async fn a_further_address_is_tried_only_if_the_others_are_silent_or_fail() {
        let begun = Cell::new(0);
        let attempt = async |status: u16| {
            begun.set(begun.get() + 1);
            tokio::time::sleep(Duration::from_millis(5)).await;
            match status {
                0 => std::future::pending().await,
                200 => Ok(()),
                _ => Err(status),
            }
        };
        let (short, long) = (Duration::from_millis(1), Duration::from_secs(3600));
        assert_eq!(first_success([200; 3].map(&attempt), long).await, Ok(()));
        assert_eq!(begun.get(), 1);
        let one_works = [0, 503, 0, 200].map(&attempt);
        assert_eq!(first_success(one_works, short).await, Ok(()));
        let all_fail = [503, 403].map(&attempt);
        assert_eq!(first_success(all_fail, long).await, Err(vec![503, 403]));
    }
}
