//! Tests of both wire formats, with the vectors of `tests/vectors`.

#[path = "../../../../tests/support/allocator.rs"]
#[expect(dead_code, reason = "each package uses a part")]
mod allocator;
mod client;
mod internal;
