//! Permissions as the broker holds them. Unlike the public [`Action`], this type can grow.

use super::{Action, Pattern, Permission, PermissionError, TRIM_PREFIX};

/// What a token permits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Right {
    /// One of the public actions.
    Action(Permission),
    /// `stream.trim`: deleting the oldest records of these streams.
    Trim(Pattern),
}

impl Right {
    /// Parses `ACTION:PATTERN`.
    pub fn parse(text: &str) -> Result<Self, PermissionError> {
        let (action, pattern) = text.split_once(':').ok_or(PermissionError::NoColon)?;
        let pattern = Pattern::new(pattern);
        if action == "stream.trim" {
            return Ok(Self::Trim(pattern));
        }
        let action = Action::from_text(action).ok_or(PermissionError::UnknownAction)?;
        Ok(Self::Action(Permission { action, pattern }))
    }

    /// Whether it can cover anything that a token of `tenant` may use.
    pub fn concerns(&self, tenant: &str) -> bool {
        let covers = |pattern: &Pattern, kind| {
            pattern.could_match_below(format!("{kind}:{tenant}/").as_bytes())
        };
        match self {
            Self::Action(Permission { action, pattern }) => {
                *action == Action::NodeView
                    || ["stream", "group", "cache"]
                        .into_iter()
                        .any(|kind| covers(pattern, kind))
            }
            Self::Trim(pattern) => covers(pattern, "stream"),
        }
    }

    /// Separates the permissions of public actions, which go into a grant, from the other rights.
    pub fn split(rights: Vec<Self>) -> (Vec<Permission>, Vec<Self>) {
        let mut permissions = Vec::new();
        let mut others = Vec::new();
        for right in rights {
            match right {
                Self::Action(permission) => permissions.push(permission),
                Self::Trim(_) => others.push(right),
            }
        }
        (permissions, others)
    }

    /// The form that users of the library see.
    pub fn into_permission(self) -> Permission {
        match self {
            Self::Action(permission) => permission,
            Self::Trim(pattern) => Permission {
                action: Action::StreamManage,
                pattern: Pattern::new(&format!("{TRIM_PREFIX}{}", pattern.as_str())),
            },
        }
    }
}
