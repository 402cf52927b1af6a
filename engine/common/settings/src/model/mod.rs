//! The traits behind a declaration, and the three things that they work on: documents, written values and shapes.

pub mod declare;
pub mod lenient;
pub mod reader;
pub mod shape;
pub mod written;
