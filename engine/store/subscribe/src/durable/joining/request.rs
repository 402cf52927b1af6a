//! A request to join a name, and its comparison with an existing one.

use eventstream_names::{Definition, NameKind};

use super::super::member::Scope;
use super::super::name::Name;
use super::super::{Key, no_such_stream};
use crate::Permissions;
use crate::filter::MeteredFilter;
use crate::frames::Refusal;
use crate::reading::Streams;
use crate::request::{ConsumerOptions, Subscribe};

#[derive(Clone, Copy)]
pub struct Joining<'a> {
    pub asked: &'a Subscribe,
    /// The request's compiled `where` filter.
    pub filter: Option<&'a MeteredFilter>,
    pub options: &'a ConsumerOptions,
    pub classes: [bool; 3],
    pub streams: &'a Streams,
    /// The client's user, or `None` if the client has full access.
    pub user: Option<&'a dyn Permissions>,
    /// Whether the request is for the replicated streams or for the others. `None` if it leaves that open.
    pub replicated: Option<bool>,
}

impl<'a> Joining<'a> {
    pub fn new(asked: &'a Subscribe, options: &'a ConsumerOptions, classes: [bool; 3], streams: &'a Streams) -> Self {
        let stream = asked.stream.as_ref().filter(|stream| streams.find(stream).is_some());
        let replicated =
            stream.map(|stream| streams.is_replicated(stream)).or_else(|| options.bridge.as_ref()?.replicated);
        Self { asked, filter: None, options, classes, streams, user: None, replicated }
    }

    pub(in super::super) const fn kind(&self) -> NameKind {
        if self.options.is_group { NameKind::Group } else { NameKind::Durable }
    }

    pub(super) fn definition(&self) -> Definition {
        Definition {
            filter: self.asked.filter.clone(),
            payload_filter: self.asked.payload_filter.as_deref().map(str::to_owned),
            classes: self.classes,
            by_topic: self.options.by_topic,
        }
    }

    /// Returns whether this is a bridge that reads the replicated streams and the others with separate members.
    pub(super) fn is_per_log(&self) -> bool {
        self.options.bridge.as_ref().is_some_and(|claim| claim.replicated.is_some())
    }

    /// Returns whether the request covers a stream.
    pub(super) fn reads(&self, stream: &str) -> bool {
        self.asked.stream.as_ref().is_none_or(|only| only == stream)
            && self.replicated.is_none_or(|wanted| wanted == self.streams.is_replicated(stream))
    }

    /// Returns those of the requested streams that store matching topics now.
    pub(super) fn wanted_streams(&self) -> Vec<&'a str> {
        self.streams.of_filter(&self.asked.filter).into_iter().filter(|stream| self.reads(stream)).collect()
    }

    /// Returns whether a member receives all that it has requested of a stream, now or after this node's backlog.
    pub(super) fn gets_all_of(&self, stream: &str, name: &Name, scope: Scope) -> bool {
        let Joining { asked, streams, .. } = self;
        let cursor = name.cursor_in(stream).map(|index| &name.cursors[index]);
        let stored = streams.routing().selection(stream, &asked.filter);
        let has_topics =
            name.record.topics.as_ref().zip(stored).is_some_and(|(it, stored)| it.covers(&stored, &asked.filter));
        let comes_later = asked.stream.is_none() && !name.record.is_per_log;
        (asked.stream.is_none() && !self.reads(stream))
            || cursor.is_some_and(|it| (scope.covers(it) && has_topics) || (it.is_replicated() && comes_later))
    }

    /// Returns the member that keeps the request from a durable subscription.
    pub(super) fn rival_in(&self, name: &Name) -> Option<Key> {
        let in_log = |scope| !self.is_per_log() || self.replicated == Some(scope == Scope::Replicated);
        name.members.iter().find(|member| !self.options.is_group && in_log(member.scope)).map(|member| member.key)
    }

    pub(super) fn mismatch(&self, what: &str) -> Refusal {
        let code = if self.options.is_group { "group_mismatch" } else { "durable_mismatch" };
        Refusal::new(code, format!("{} `{}` {what}", self.kind().as_str(), self.options.name))
    }

    /// Checks that the request has the same settings as a name in `stream`, which reads the requested stream if it
    /// `has_stream`.
    pub(super) fn check_definition(&self, stored: &Definition, stream: &str, has_stream: bool) -> Result<(), Refusal> {
        let asked = self.definition();
        if !has_stream
            || (&stored.filter, stored.classes, stored.by_topic) != (&asked.filter, asked.classes, asked.by_topic)
        {
            return Err(self.mismatch(&format!(
                "already exists with a different filter, key, stream or set of classes: its filter is `{}` and its \
                 stream is `{stream}`",
                stored.filter
            )));
        }
        if stored.payload_filter != asked.payload_filter {
            let text = stored.payload_filter.as_ref().map_or("none".to_owned(), |text| format!("{text:?}"));
            return Err(self.mismatch(&format!(
                "already exists with a different `where` ({text}); use the same text, or another name"
            )));
        }
        Ok(())
    }

    /// Checks that the request is compatible with a name that this node has.
    pub(super) fn check(&self, name: &Name) -> Result<(), Refusal> {
        let first = name.first().or(name.cursors.first()).map_or("", |cursor| &cursor.stream);
        if name.is_stored()
            && name.record.topics.is_none()
            && self.asked.stream.is_none()
            && self.streams.find(first).is_none()
        {
            return Err(no_such_stream(first));
        }
        // The join adds the cursors of a log in which this node has none yet.
        let is_missing =
            |stream: &String| name.is_stored() && name.cursor_in(stream).is_none() && self.replicated != Some(true);
        self.check_definition(&name.record.definition, first, !self.asked.stream.as_ref().is_some_and(is_missing))
    }
}
