//! Scripts on a [`World`](super::World), for orders of events that random steps seldom reach.

mod changing_groups;
mod full_member;
mod one_core;
