//! Tells the reader of an object whether its stored mode lets everybody read it.
//!
//! A listing shows no modes, but the response to each GET does. That travels in a task-local value,
//! as [`crate::progress`] does, so the layers in between need not know of it.

use std::cell::Cell;

tokio::task_local! {
    static IS_PUBLIC: Cell<bool>;
}

/// Runs `reading`, which reads one object and may call [`is_public`].
pub async fn observe<T>(reading: impl Future<Output = T>) -> T {
    IS_PUBLIC.scope(Cell::new(false), reading).await
}

/// Returns whether the latest response has shown that everybody may read the object.
pub fn is_public() -> bool {
    IS_PUBLIC.try_with(Cell::get).unwrap_or(false)
}

pub(crate) fn report(is_public: impl FnOnce() -> bool) {
    // Only workers observe.
    let _ = IS_PUBLIC.try_with(|latest| latest.set(is_public()));
}
