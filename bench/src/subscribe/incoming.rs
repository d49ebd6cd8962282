//! Handles what the `subscribe` benchmark receives: events, and answers to `auth`, subscribe and publish requests.

use std::time::Instant;

use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use felix_uring_protocol::wire::client::ToClient;
use felix_uring_protocol::wire::client::messages::Answer;

use super::decode::Delivery;
use super::fan::{Fan, Stage};
use crate::client::{Response, next_frame};
use crate::net::{self, End};

impl Fan {
    pub(super) fn on_readable(&mut self, end: End, now: Instant) -> Result<()> {
        let mut chunks = Vec::new();
        let is_open = net::read(&mut self.pump, end, |chunk| chunks.push(chunk));
        if let Some(answers) = self.subscribing.get_mut(&end) {
            chunks.into_iter().for_each(|chunk| answers.push(chunk));
            while let Some(frame) = next_frame(answers)? {
                match frame {
                    ToClient::Answer(Answer::AuthOk(_)) => {}
                    ToClient::Answer(Answer::Subscribed(_)) => {
                        self.subscribing.remove(&end);
                        break;
                    }
                    other => bail!("the broker refused: {other:?}"),
                }
            }
        } else if self.listeners.contains_key(&end) {
            self.on_events(end, chunks, now)?;
            ensure!(is_open, "a subscription has ended");
        } else if let Some(decoder) = self.decoders.get_mut(&end) {
            chunks.into_iter().for_each(|chunk| decoder.push(chunk));
            while let Some(response) = self.decoders.get_mut(&end).and_then(|it| it.decode_next()) {
                match response {
                    Response::Ready => self.on_authenticated(end)?,
                    Response::Accepted { .. } => {}
                    Response::Refused { refusal, .. } => {
                        bail!("the broker refused: {}", refusal.message)
                    }
                    Response::Broken(why) => bail!("the broker refused: {why}"),
                }
            }
        }
        Ok(())
    }

    fn on_events(&mut self, end: End, chunks: Vec<Bytes>, now: Instant) -> Result<()> {
        let Some((listener, check)) = self.listeners.get_mut(&end) else {
            return Ok(());
        };
        chunks.into_iter().for_each(|chunk| listener.push(chunk));
        let batch = u64::from(self.spec.batch);
        let had = check.position();
        let mut received = 0;
        while let Some(delivery) = listener.decode_next()? {
            match delivery {
                Delivery::Ready => self.begun += 1,
                Delivery::Records { offset, payloads } => {
                    received += payloads.len() as u64;
                    let payloads = payloads.iter().map(|payload| &payload[..]);
                    check.on_records(self.run, offset, payloads, &mut self.report.verify);
                }
            }
        }
        let has = check.position();
        let is_measured = match self.stage {
            Stage::Running { since } => {
                let (from, to) = self.window(since);
                (from..to).contains(&now)
            }
            _ => false,
        };
        if is_measured {
            self.report.deliveries += received;
        }
        for whole in had / batch..has / batch {
            let at = whole.checked_sub(self.oldest_in_flight);
            let Some(of) = at.and_then(|at| self.batches_in_flight.get_mut(at as usize)) else {
                continue;
            };
            of.subscribers_left -= 1;
            if is_measured || self.spec.duration.is_zero() {
                let took = now.duration_since(of.sent);
                self.report.latency.record(took.as_nanos() as u64);
            }
        }
        while self
            .batches_in_flight
            .front()
            .is_some_and(|of| of.subscribers_left == 0)
        {
            self.batches_in_flight.pop_front();
            self.oldest_in_flight += 1;
        }
        Ok(())
    }
}
