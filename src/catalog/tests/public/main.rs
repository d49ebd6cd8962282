//! Tests of catalog files, placement and tokens, as the library's users see them.

mod allocation;
#[path = "../../../../tests/support/allocator.rs"]
#[expect(dead_code, reason = "each package uses a part")]
mod allocator;
mod auth_permission;
mod auth_token;
mod file;
mod placement;
mod reload;
