//! What the administrator sees and types, and what others must not.

mod admin;
mod advice;
mod alerts;
mod bad_input;
mod copies;
mod events;
mod local_users;
mod progress;
mod security;
mod top;
mod typed_input;
pub(crate) mod web;
