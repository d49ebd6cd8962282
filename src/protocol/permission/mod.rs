//! Permissions, `action:pattern`, as tokens and the rules of the catalog have them.

mod pattern;

pub use pattern::Pattern;

named_enum! {
    /// What a permission allows. Some are for other services and only need to be known.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
    pub enum Action {
        /// Publish to a stream.
        StreamPublish = "stream.publish",
        /// Read a stream; implies [`Action::GroupConsume`].
        StreamSubscribe = "stream.subscribe",
        /// Take records as a member of a consumer group.
        GroupConsume = "group.consume",
        /// Change a consumer group.
        GroupManage = "group.manage",
        /// Read a cache or a counter.
        CacheRead = "cache.read",
        /// Write a cache or a counter.
        CacheWrite = "cache.write",
        /// Look at the cluster.
        NodeView = "node.view",
        /// Control plane.
        RbacView = "rbac.view",
        /// Control plane.
        RbacPolicyManage = "rbac.policy.manage",
        /// Control plane.
        RbacAssignmentManage = "rbac.assignment.manage",
        /// Control plane.
        TenantManage = "tenant.manage",
        /// Control plane.
        NamespaceManage = "ns.manage",
        /// Control plane; implies [`Action::GroupManage`] and [`Action::StreamTrim`].
        StreamManage = "stream.manage",
        /// Control plane.
        CacheManage = "cache.manage",
        /// Control plane.
        NodeManage = "node.manage",
        /// Delete the oldest records of a stream.
        StreamTrim = "stream.trim",
    }
    /// The spelling in a token.
    pub const fn as_str;
}

impl Action {
    /// Every action there is.
    pub const ALL: &'static [Self] = &Self::VARIANTS;

    /// The action of that spelling.
    pub fn from_text(text: &str) -> Option<Self> {
        Self::VARIANTS.into_iter().find(|it| it.as_str() == text)
    }

    /// The other action that grants this one as well.
    pub fn implied_by(self) -> Option<Self> {
        match self {
            Self::GroupConsume => Some(Self::StreamSubscribe),
            Self::GroupManage | Self::StreamTrim => Some(Self::StreamManage),
            _ => None,
        }
    }
}

/// Why a permission cannot be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PermissionError {
    /// There is no colon.
    #[error("a permission is action:pattern, and this one has no colon")]
    NoColon,
    /// Nobody knows the action.
    #[error("the action is unknown")]
    UnknownAction,
}

/// One permission of a token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Permission {
    /// What it allows.
    pub action: Action,
    /// On what.
    pub pattern: Pattern,
}

impl Permission {
    /// Parses `action:pattern`, split at the first colon.
    pub fn parse(text: &str) -> Result<Self, PermissionError> {
        let (action, pattern) = text.split_once(':').ok_or(PermissionError::NoColon)?;
        Ok(Self {
            action: Action::from_text(action).ok_or(PermissionError::UnknownAction)?,
            pattern: Pattern::new(pattern),
        })
    }

    /// Whether it can cover anything that a token of `tenant` may use.
    #[doc(hidden)]
    pub fn concerns(&self, tenant: &str) -> bool {
        let covers = |kind| {
            self.pattern
                .could_match_below(format!("{kind}:{tenant}/").as_bytes())
        };
        match self.action {
            Action::NodeView => true,
            Action::StreamTrim => covers("stream"),
            _ => ["stream", "group", "cache"].into_iter().any(covers),
        }
    }
}

impl std::fmt::Display for Permission {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}:{}", self.action.as_str(), self.pattern.as_str())
    }
}
