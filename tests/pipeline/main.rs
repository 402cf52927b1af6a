//! The engine's stages in this process. These tests need no privileges.

mod handlers;
mod order;
mod overload;
mod released_paths;
mod windows;
