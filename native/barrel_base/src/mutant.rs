// SPDX-License-Identifier: Apache-2.0

//! Deliberate defects, which prove that the tests detect a broken rule.

use std::cell::Cell;

/// Marks a place where a test can break a rule. **A reader of the product can skip the statement**:
/// it is compiled only with the feature `mutants` of the calling crate, which no shipped library has.
///
/// `mutant!(Name => action)` runs the action while a test has enabled the [`Mutant`] of that name.
/// `mutant!(Name if condition => action)` also needs the condition, and `mutant!(Name: x = value)`
/// shadows the variable `x`.
#[macro_export]
macro_rules! mutant {
    ($name:ident $(if $condition:expr)? => $action:expr) => {
        #[cfg(feature = "mutants")]
        if $crate::Mutant::is_enabled(stringify!($name)) $(&& $condition)? {
            $action;
        }
    };
    ($name:ident: $variable:ident = $value:expr) => {
        #[cfg(feature = "mutants")]
        let $variable = if $crate::Mutant::is_enabled(stringify!($name)) {
            $value
        } else {
            $variable
        };
    };
}

thread_local! {
    static ENABLED: Cell<Option<&'static str>> = const { Cell::new(None) };
}

/// Keeps one defect enabled on the thread of a test, until it is dropped.
#[must_use]
pub struct Mutant(());

impl Mutant {
    /// Enables the [`mutant!`](crate::mutant!) statement with this name.
    pub fn enable(name: &'static str) -> Self {
        ENABLED.set(Some(name));
        Self(())
    }

    /// Whether this defect is enabled on this thread.
    pub fn is_enabled(name: &str) -> bool {
        ENABLED.get() == Some(name)
    }
}

impl Drop for Mutant {
    fn drop(&mut self) {
        ENABLED.set(None);
    }
}
