//! In-process tests of the engine's pipeline stages. They require no privileges.

mod handlers;
mod intake;
mod order;
mod overload;
mod windows;
