//! Tries the addresses of a name one after another, without waiting for a silent one.

use std::future::Future;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use tokio::time::sleep;

/// Begins each attempt `head_start` after the one before. A broker counts and logs every handshake that is abandoned.
pub(super) fn staggered<T>(
    attempts: impl Iterator<Item = impl Future<Output = T>>,
    head_start: Duration,
) -> FuturesUnordered<impl Future<Output = T>> {
    let delayed = (0..).zip(attempts).map(|(index, attempt)| async move {
        if index > 0 {
            sleep(head_start * index).await;
        }
        attempt.await
    });
    delayed.collect()
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures_util::StreamExt;

    use super::*;

    #[tokio::test]
    async fn a_further_address_is_tried_only_while_the_first_is_silent() {
        let begun = Cell::new(0);
        let attempt = async |answers: bool| {
            begun.set(begun.get() + 1);
            sleep(Duration::from_millis(5)).await;
            if !answers {
                std::future::pending::<()>().await;
            }
        };
        let all_answer = [true; 3].into_iter().map(&attempt);
        staggered(all_answer, Duration::from_secs(3600))
            .next()
            .await;
        assert_eq!(begun.get(), 1);
        let last_answers = [false, false, true].into_iter().map(&attempt);
        let answer = staggered(last_answers, Duration::from_millis(1))
            .next()
            .await;
        assert_eq!(answer, Some(()));
    }
}
