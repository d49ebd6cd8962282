//! Generation-checked slots for work that waits on something asynchronous.
//!
//! A token names one piece of waiting work forever: a slot that is reused gets a new generation,
//! so a completion that arrives late (after a timeout or a lost connection) finds nothing instead
//! of somebody else's work.

use felix_uring_machines::prefetch;

/// Waiting work of one kind. Not thread safe; lives on one core.
pub(crate) struct Slots<T> {
    entries: Vec<Entry<T>>,
    free: Vec<u32>,
}

struct Entry<T> {
    generation: u32,
    value: Option<T>,
}

impl<T> Default for Slots<T> {
    fn default() -> Self {
        Self {
            entries: Vec::new(),
            free: Vec::new(),
        }
    }
}

/// A small number, which no two tokens that are valid at the same time share.
pub(crate) fn slot_of(token: u64) -> usize {
    token as u32 as usize
}

impl<T> Slots<T> {
    /// Stores `value` and returns the token that takes it out again.
    pub(crate) fn insert(&mut self, value: T) -> u64 {
        let index = self.free.pop().unwrap_or_else(|| {
            self.entries.push(Entry {
                generation: 0,
                value: None,
            });
            (self.entries.len() - 1) as u32
        });
        // Work comes in bursts, so the next free slot is needed soon.
        if let Some(&next) = self.free.last() {
            self.prefetch(next.into());
        }
        let entry = &mut self.entries[index as usize];
        entry.value = Some(value);
        (u64::from(entry.generation) << 32) | u64::from(index)
    }

    /// Starts to load the token's slot into the CPU's cache.
    #[inline]
    pub(crate) fn prefetch(&self, token: u64) {
        if let Some(entry) = self.entries.get(slot_of(token)) {
            prefetch(entry);
        }
    }

    /// The token that the next [`Self::insert`] returns, unless something is removed first.
    pub(crate) fn next_token(&self) -> u64 {
        self.free
            .last()
            .map_or(self.entries.len() as u64, |&index| {
                (u64::from(self.entries[index as usize].generation) << 32) | u64::from(index)
            })
    }

    /// Takes the work out; `None` when the token was used before.
    pub(crate) fn remove(&mut self, token: u64) -> Option<T> {
        let index = token as u32;
        let entry = self.entries.get_mut(index as usize)?;
        if u64::from(entry.generation) != token >> 32 {
            return None;
        }
        let value = entry.value.take()?;
        entry.generation = entry.generation.wrapping_add(1);
        self.free.push(index);
        Some(value)
    }

    pub(crate) fn get(&self, token: u64) -> Option<&T> {
        let entry = self.entries.get(slot_of(token))?;
        if u64::from(entry.generation) != token >> 32 {
            return None;
        }
        entry.value.as_ref()
    }

    pub(crate) fn get_mut(&mut self, token: u64) -> Option<&mut T> {
        let entry = self.entries.get_mut(slot_of(token))?;
        if u64::from(entry.generation) != token >> 32 {
            return None;
        }
        entry.value.as_mut()
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len() - self.free.len()
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &T> {
        self.entries.iter().filter_map(|entry| entry.value.as_ref())
    }

    /// Tokens of everything that waits, for sweeps on rare events (a lost peer, a drain).
    pub(crate) fn tokens(&self) -> Vec<u64> {
        self.entries
            .iter()
            .enumerate()
            .filter(|(_, entry)| entry.value.is_some())
            .map(|(index, entry)| (u64::from(entry.generation) << 32) | index as u64)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_token_finds_nothing() {
        let mut slots = Slots::default();
        let first = slots.insert("a");
        assert_eq!(slots.remove(first), Some("a"));
        assert_eq!(slots.remove(first), None);
        let second = slots.insert("b");
        assert_ne!(first, second, "a reused slot has a new generation");
        assert_eq!(slots.get_mut(first), None);
        assert_eq!(slots.remove(second), Some("b"));
        assert_eq!(slots.len(), 0);
    }

    #[test]
    fn tokens_lists_what_waits() {
        let mut slots = Slots::default();
        let a = slots.insert(1);
        let b = slots.insert(2);
        slots.remove(a);
        assert_eq!(slots.tokens(), vec![b]);
        assert_eq!(slots.len(), 1);
    }
}
