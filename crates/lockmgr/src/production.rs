//! What only the operation of the lock service needs. The chapter does not depend on it.

pub(crate) mod grace;
mod space;
