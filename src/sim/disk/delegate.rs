//! The part of the event loop's `Storage` trait that both simulated disks leave to the commit machine.

/// Implements methods by calling those of the same name on `self.machine()`.
macro_rules! to_machine {
    ($(fn $name:ident(&self $(, $arg:ident: $ty:ty)*) $(-> $ret:ty)?;)+) => {
        $(fn $name(&self $(, $arg: $ty)*) $(-> $ret)? { self.machine().$name($($arg),*) })+
    };
}

/// Implements the methods that need no device.
macro_rules! common_storage_methods {
    () => {
        to_machine! {
            fn note_commit(&self, log: LogRef, offset: u64);
            fn set_commit_interval_us(&self, interval_us: u32);
            fn set_retention(&self, log: LogRef, retention: Retention);
            fn retention(&self, log: LogRef) -> Retention;
            fn hold_retention(&self, log: LogRef, from: u64);
            fn exempt_from_limit(&self, log: LogRef, bytes: u64);
            fn bytes_from(&self, log: LogRef, offset: u64) -> u64;
            fn take_trim(&self, log: LogRef) -> Option<Trim>;
            fn base(&self, log: LogRef) -> u64;
            fn tail(&self, log: LogRef) -> u64;
            fn durable_tail(&self, log: LogRef) -> u64;
            fn is_settled(&self, log: LogRef) -> bool;
            fn queued_bytes(&self) -> usize;
            fn device_writes(&self) -> u64;
            fn loss(&self, log: LogRef) -> Option<Loss>;
            fn reopen(&self, log: LogRef, tail: u64) -> bool;
            fn unreadable(&self, log: LogRef) -> Vec<Range<u64>>;
            fn take_failed(&self, log: LogRef) -> Offsets;
            fn fail(&self, reason: String);
        }

        fn set_retention_bound(&self, log: LogRef, below: u64) {
            let retention = self.retention(log);
            self.set_retention(log, Retention { below, ..retention });
        }

        fn poll_raised(&self, out: &mut Vec<LogRef>) {
            let mut machine = self.machine();
            out.extend(std::iter::from_fn(|| machine.poll_raised()));
        }

        fn state(&self, log: LogRef) -> LogView {
            self.machine().view(log)
        }

        fn undos(&self) -> u64 {
            self.machine().stats().undos
        }

        fn machine_stats(&self) -> MachineStats {
            self.machine().stats().clone()
        }

        fn damage(&self, log: LogRef) -> Option<String> {
            self.machine().damage(log).map(str::to_owned)
        }

        fn failure(&self) -> Option<String> {
            self.machine().failure().map(str::to_owned)
        }
    };
}

pub(crate) use {common_storage_methods, to_machine};
