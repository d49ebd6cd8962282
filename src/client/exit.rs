//! The exit status of a command that ends with a [`Fault`].

use std::sync::Arc;

use felix_uring_protocol::exit::{CommandError, Exit};
use felix_uring_protocol::wire::client::ErrorCode;

use crate::Fault;

impl From<CommandError> for Fault {
    fn from(error: CommandError) -> Self {
        Self::Fatal(Arc::new(error))
    }
}

impl From<Fault> for CommandError {
    fn from(fault: Fault) -> Self {
        if fault.is_about_token() || fault.has_code(ErrorCode::Forbidden) {
            return Self::new(
                Exit::Refused,
                format!("{fault}; see `felix-uring token inspect`"),
            );
        }
        let exit = match &fault {
            Fault::Lost(_) | Fault::Moved(_) | Fault::Unknown(_) => Exit::Unreachable,
            // A quota or a full disk is an answer, not an outage.
            Fault::Refused(_) if fault.has_code(ErrorCode::Overloaded) => Exit::Failed,
            Fault::Refused(_) if fault.is_transient() => Exit::Unreachable,
            Fault::Untrusted(_) => Exit::Refused,
            Fault::Missing(_) | Fault::Invalid(_) => Exit::Usage,

            Fault::Refused(_)
            | Fault::OutOfRange(_)
            | Fault::Deleted(_)
            | Fault::UnknownProducer
            | Fault::Unsupported => Exit::Failed,
            Fault::Fatal(error) => error
                .downcast_ref::<Self>()
                .map_or(Exit::Failed, |own| own.exit),
        };
        Self::new(exit, fault)
    }
}
