//! An operator's question about a consumer group in one shard: who may ask it, and how much of the answer they see.

use std::sync::Arc;

use felix_uring_catalog::RouteTable;
use felix_uring_catalog::auth::{Action, Resource};
use felix_uring_machines::client_session::Requested;
use felix_uring_machines::group::GroupOp;
use felix_uring_protocol::limits::USUAL_ANSWER_BYTES;
use felix_uring_protocol::wire::client::Refusal;
use felix_uring_protocol::wire::client::group_status::GroupStatus;

use super::auth::Identity;
use super::group::check_group_name;
use super::requests::{found, shard_at};
use super::stream::Stream;
use crate::event_loop::context::{
    ClientQuery, Failure, GroupWork, Inspection, Query, Reply, Response, Work,
};
use crate::event_loop::host::Host;

impl<H: Host> Stream<'_, H> {
    pub(super) fn ask_group_status(
        &mut self,
        routes: &RouteTable,
        identity: &Identity,
        query: &GroupStatus,
    ) -> Result<(), Refusal> {
        let resource = Resource::Group {
            tenant: &query.tenant_id,
            namespace: &query.namespace,
            stream: &query.stream,
            group: &query.group,
        };
        let rewind_to = query.rewind_to;
        // A measurement reads records, so it takes the right that the rewind itself would.
        let action = rewind_to.map_or(Action::GroupConsume, |_| Action::GroupManage);
        identity.authorize(action, resource)?;
        let route = found(routes.stream(&query.tenant_id, &query.namespace, &query.stream))?;
        let shard = shard_at(route, query.shard)?;
        check_group_name(&query.group)?;
        if self.redirect(Requested::OneShotAtLeader, shard) {
            return Ok(());
        }
        let group = Arc::from(query.group.as_str());
        let work = Work::Group {
            group: Arc::clone(&group),
            op: GroupWork {
                task: GroupOp::Status { rewind_to },
                caller: identity.caller(self.conn),
            },
            room: USUAL_ANSWER_BYTES,
        };
        self.ask(shard, query.request_id, work, Query::GroupStatus(group));
        Ok(())
    }

    pub(super) fn answer_group_status(&mut self, request: &ClientQuery, group: &str, reply: Reply) {
        let Ok(Response::Inspected(Inspection::Group(mut view))) = reply else {
            let failure = reply.err().unwrap_or(Failure::NotReady);
            return self.refuse(Requested::OneShotAtLeader, failure.to_client(false));
        };
        let [tenant, namespace, stream] = request.shard.names();
        let resource = Resource::Group {
            tenant,
            namespace,
            stream,
            group,
        };
        if let Some(claim) = &mut view.oldest_claim {
            let may_see = self.state.identity.as_ref().is_some_and(|who| {
                claim.subject.as_ref() == Some(&who.grant.sub)
                    || who.grant.allows(Action::GroupManage, &resource)
            });
            if !may_see {
                claim.subject = None;
                claim.address = None;
            }
        }
        view.request_id = request.request_id;
        self.answer(*view);
    }
}
