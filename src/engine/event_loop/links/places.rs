//! The places for forwards on a link, which tenants share. Replication and the broker's own requests have others.

use felix_uring_machines::peer::LinkLimits;
use felix_uring_machines::shares::{Pool, Tenant};
use felix_uring_protocol::limits::MAX_INTERNAL_BODY_BYTES;

use super::{LinkId, Links};
use crate::event_loop::context::Context;
use crate::event_loop::host::Host;
use crate::event_loop::replication::FRAME_COST_BYTES;
use crate::event_loop::settings::CoreSettings;

/// Places for surveys, fences, probes and markers, and for the reads from the disk that end when the window is full.
const OTHER_REQUESTS: usize = 512;

#[derive(Default)]
pub(super) struct Places {
    requests: Pool,
    bytes: Pool,
}

/// What one forward takes until [`Links::release_place`].
pub(crate) struct LinkPlace {
    link: LinkId,
    tenant: Tenant,
    bytes: usize,
}

/// The limits of a link for requests of all kinds.
pub(super) fn with_own_requests(settings: &CoreSettings) -> LinkLimits {
    let (limits, window) = (settings.link_limits, settings.replication_window_bytes());
    LinkLimits {
        in_flight: limits.in_flight + (window / FRAME_COST_BYTES) as usize + OTHER_REQUESTS,
        in_flight_bytes: limits.in_flight_bytes + window + u64::from(MAX_INTERNAL_BODY_BYTES),
        ..limits
    }
}

impl Links {
    /// `None` if the tenant holds its share. Its first forward may have any size.
    pub(crate) fn take_place(
        &mut self,
        cx: &Context<impl Host>,
        link: LinkId,
        tenant: Tenant,
        bytes: u32,
    ) -> Option<LinkPlace> {
        let (limits, bytes) = (&cx.settings.link_limits, bytes as usize);
        let places = &mut self.links.get_mut(link.0)?.places;
        let (max_requests, max_bytes) = (
            cx.cap(limits.in_flight),
            cx.cap(limits.in_flight_bytes as usize),
        );
        let fits = match places.requests.held_by(tenant) {
            0 => places.bytes.has_room(tenant, max_bytes),
            _ => places.bytes.fits(tenant, bytes, max_bytes),
        };
        (fits && places.requests.has_room(tenant, max_requests)).then(|| {
            places.requests.take(tenant, 1);
            places.bytes.take(tenant, bytes);
            LinkPlace {
                link,
                tenant,
                bytes,
            }
        })
    }

    pub(crate) fn release_place(&mut self, place: LinkPlace) {
        if let Some(link) = self.links.get_mut(place.link.0) {
            link.places.requests.release(place.tenant, 1);
            link.places.bytes.release(place.tenant, place.bytes);
        }
    }
}
