//! Permissions, `action:pattern`, as tokens and the rules of the catalog have them.

mod pattern;
mod right;

pub use pattern::Pattern;
pub use right::Right;

/// Marks the pattern of the [`Permission`] that shows a [`Right::Trim`] to users of the library. No resource begins so.
pub const TRIM_PREFIX: &str = "trim:";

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
        /// Control plane; implies [`Action::GroupManage`].
        StreamManage = "stream.manage",
        /// Control plane.
        CacheManage = "cache.manage",
        /// Control plane.
        NodeManage = "node.manage",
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
            Self::GroupManage => Some(Self::StreamManage),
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
    /// Parses `action:pattern`, split at the first colon. `stream.trim:PATTERN` has no [`Action`], and is given as
    /// `stream.manage` on `trim:PATTERN`, which covers no stream.
    pub fn parse(text: &str) -> Result<Self, PermissionError> {
        Right::parse(text).map(Right::into_permission)
    }
}

impl std::fmt::Display for Permission {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match (self.action, self.pattern.as_str().strip_prefix(TRIM_PREFIX)) {
            (Action::StreamManage, Some(pattern)) => write!(f, "stream.trim:{pattern}"),
            (action, _) => write!(f, "{}:{}", action.as_str(), self.pattern.as_str()),
        }
    }
}
