//! Builds the search service.

use std::sync::Arc;

use super::Context;
use super::cluster::Clustering;
use super::logging::Logging;
use crate::replication::NodeLink;
use crate::search::Searches;

pub(super) fn open(context: &mut Context<'_>, log: Option<&Logging>, clustering: Option<&Clustering>) -> Arc<Searches> {
    let replicated = clustering.map(|clustering| clustering.stream(context.config));
    let streams = log.map(|log| log.readable().with_replicated(replicated)).unwrap_or_default();
    let node = context.node.clone();
    let streams = streams.for_search(&(Arc::new(move || node.as_ref().is_none_or(NodeLink::is_serving)) as _));
    let searches = Searches::new(streams, context.config, context.plan.control_cpus.clone(), context.state.clone());
    context.observers.blocks.push(searches.counters());
    searches
}
