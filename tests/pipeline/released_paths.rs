//! Imports every public path from release 5ce5b31, so that removing any of them causes a compile error.
#![allow(unused_imports, deprecated)]

mod eventstream {
    use eventstream::text;
}
mod acks {
    use eventstream::acks::{
        Ack, AckLink, AckRequest, AckSender, AckStatus, AcksWanted, Asked, Ended, REPLAY, REPLAY_UNCLAIMED, Told,
        is_replay,
    };
}
mod admin {
    use eventstream::admin::{
        ClusterOptions, ClusterRequest, Consumer, ControlSocket, EventLine, Finding, Ingest, LinkLevel, Listing, Loss,
        Overview, ReloadRequest, Replay, Request, Severity, Signal, Signals, Stage, StatusLine, SubscriptionsCommand,
        ThreadLoad, UserCommand, Watcher, Which, ask, existing_private_folder, ledger_table, private_folder,
        prometheus, serve_http, short, sockets_of_users, status_page, time_table,
    };
}
mod admin_offline {
    use eventstream::admin::offline::{DlqCommand, LogCommand, Verdict};
}
mod config {
    use eventstream::config::{
        Access, Admin, AdminAction, AgentPattern, Batch, ChecksumPolicy, Class, Cluster, ClusterNode, ClusterTls,
        Config, ConfigError, ConfigErrors, Control, Dedup, Dlq, Drain, FRAME_BYTES_MAX, FsyncPolicy, GapTracking, Gro,
        INPUT_TOPIC_BYTES_MAX, INPUTS_MAX, Idle, Input, InputFormat, InputId, InputTopics, Layout, LayoutMode, Limits,
        Listen, Log, LogFormat, LogLevel, ModuleLevel, NETWORKS_MAX, Network, Places, Position, Priority, Process,
        Queues, ReloadDiff, Retry, Runner, SOCKET_SLOT_BYTES, Senders, Spill, Storage, Stream, StreamPolicy,
        Subscriptions, TOPICS_MAX, Tcp, Threshold, Thresholds, Tls, TlsVersion, TokenHash, Topic, TopicOrder,
        TopicPattern, Tracing, Udp, User, WINDOWS_MAX, Window, WindowMemory, Workers, Xdp, XdpMode, XdpQueues,
        XdpRequire, check_name, diff_reload, hex_of, load_users, parse_users, refused_file, refused_move,
    };
}
mod control {
    use eventstream::control::{Controller, Inputs, State, StateCell, Transition};
}
mod dedup {
    use eventstream::dedup::{
        Claim, ClaimState, ClaimToken, Claimer, DedupConfig, DedupError, DedupStats, DedupTable, EventId, GapTable,
        GapTotals, Outcome, PendingClaim, ProducerGaps, Settled,
    };
}
mod dispatch {
    use eventstream::dispatch::{
        Dispatcher, DispatcherSpec, Link, LinkSpec, Sampler, SourceAccount, SpillPool, TopicEntry, TopicTable,
        TopicTableCell, TrafficSample, UNNAMED_TOPICS, WindowLimits, WindowProfiles,
    };
}
mod engine {
    use eventstream::engine::{
        Control, Engine, EngineBuilder, EngineError, Ports, ReloadError, check_certificates, check_files,
        is_operator_state,
    };
}
mod fault {
    use eventstream::fault::{Stage, doubles, drops, is_armed, set_wrong};
}
mod frame {
    use eventstream::frame::{
        Class, FLAG_ACK, FLAG_ID, FLAG_TIME, FLAGS_RESERVED, FrameHeader, FrameView, HEADER_BYTES, Incomplete,
        LENGTH_BYTES, Limits, Malformed, PRIORITY_MASK, ParsedFrame, Parser, Priority, RESERVED_PREFIX, Shape,
        StreamStep, Transport, encode,
    };
}
mod ingest {
    use eventstream::ingest::{Arrival, Backend, Changes, DrainStatus, IngestAgent, Intake, IntakeSpec};
}
mod ingest_inputs {
    use eventstream::ingest::inputs::{
        HEAD_BYTES_MAX, InputCell, InputEntry, InputReader, InputTable, InputTotals, UnknownDatagram, UnknownDatagrams,
    };
}
mod ingest_intake {
    use eventstream::ingest::intake::{Arrival, Intake, IntakeSpec};
}
mod ingest_memory {
    use eventstream::ingest::memory::{MemoryBackend, MemorySender};
}
mod ingest_senders {
    use eventstream::ingest::senders::{PortNetworks, SenderRules};
}
mod ingest_tcp {
    use eventstream::ingest::tcp::{
        Accepted, AckInlet, Admission, ClassOf, Credits, Handover, LINE_BYTES_MAX, LineListener, RelayedPort,
        TcpBackend, TcpChange, TcpOptions, refusal,
    };
}
mod ingest_udp {
    use eventstream::ingest::udp::{UdpBackend, UdpChange, UdpOptions, UdpPorts};
}
mod ingest_xdp {
    use eventstream::ingest::xdp::XdpBackend;
}
mod memory {
    use eventstream::memory::{
        ArrivalBatch, BYTES_BEFORE_COPY, Backing, CACHE_LINE_BYTES, Event, EventMaker, EventSlot, FramePool, Frames,
        HUGE_PAGE_BYTES, LostSlot, OpenSlot, Peer, Placement, Policy, PoolGauges, PoolMemory, PoolSpec, Region,
        Releaser, Route, Run, Slab, Slot, are_huge_pages_forbidden, crc32c_append, data_path_allocations,
        off_data_path, on_data_path, on_node, prefetch,
    };
}
mod metrics {
    use eventstream::metrics::{
        Acks, ByReason, ClusterMember, ClusterReport, Counter, CounterBlock, Counters, Datagrams, DeadLetterReason,
        DeadLetters, DedupLevels, DiskTrouble, FrameLevels, Histogram, IngestReport, InputDatagrams, InputFlow,
        Latencies, LatencySummary, Ledger, LostReason, MalformedReason, MemoryReport, NO_QUORUM, NapiReport,
        PoolLevels, Processed, QueueReport, Rates, Report, RunnerReport, Rx, Span, Spans, Totals, Traffic,
        TrafficShare, WorkerReport,
    };
}
mod nic {
    use eventstream::nic::{
        AddressChange, Attach, Attached, BURST, Batch, ChecksumPolicy, Descriptor, Device, Gro, Hook, Interface,
        Interrupt, Kept, Memberships, Message, Messages, Mode, NapiThread, NapiThreads, NetEvent, NetWatch, NicError,
        NicSetup, PREFETCH_AHEAD, PortKind, PortSenders, QueueMode, QueueVerdicts, Queues, Receipt, Received, Require,
        Rings, Settings, SourceRefusal, StampReader, SteerProgram, Switch, TcpOrigin, UdpSocket, UdpSocketOptions,
        XdpOptions, XskQueue, XskReady, XskRings, XskStatistics, describe, errno_name, holder_of, missing_rights, open,
        port_holder, program_in_the_way, since_last_ack,
    };
}
mod publish {
    use eventstream::publish::{Acknowledgement, Message, Priority, PublishError, Publisher, Receipt, Status};
}
mod queue {
    use eventstream::queue::{ClassSet, Feedback, Lane, Progress};
}
mod queue_mpsc {
    use eventstream::queue::mpsc::{Claim, Consumer, Depth, Producer, Taken, queue};
}
mod queue_spsc {
    use eventstream::queue::spsc::{Consumer, Depth, Peek, Producer, Taken, ring};
}
mod runtime {
    use eventstream::runtime::{IdleStrategy, RunnerHandle, RunnerLoad, RunnerSpec, Shutdown};
}
mod runtime_agent {
    use eventstream::runtime::agent::{Agent, Blocking, Cycle};
}
mod runtime_clock {
    use eventstream::runtime::clock::{Clock, Nanos, Pacer, is_wall_clock_synchronized, kernel_now, unix_now};
}
mod runtime_descriptors {
    use eventstream::runtime::descriptors::{Use, clients_below, hard_limit, limit, may_keep, raise_limit};
}
mod runtime_invoker {
    use eventstream::runtime::invoker::Invoker;
}
mod runtime_threads {
    use eventstream::runtime::threads::{ThreadWork, begin, limit_each};
}
mod runtime_waker {
    use eventstream::runtime::waker::Waker;
}
mod storage {
    use eventstream::storage::{
        BATCHES, ByteRing, ConsumerLetter, ConsumerLetterInlet, ConsumerLetterReceiver, ConsumerLetters,
        DEFAULT_STREAM, DeadLetter, DeadLetterAgent, DeadLetterGauges, DeadLetterSender, DiskTroubles, HeldFor, Kept,
        LetterAgent, LetterAgentSpec, LetterCommands, LetterControl, LogAgent, LogAgentSpec, LogConsumer, LogInlet,
        LogOutcome, LogProducer, LogReaders, LogSender, LogWriter, LogWriterSpec, OUTSTANDING_MAX, Position, Queues,
        REPLAYED_MAX, Refusing, ReplayOrder, ReplaySource, ReplayStatus, Replays, Returned, ReturnedLetter, Sent,
        Settled, ShedBudget, StorageError, StreamAnswers, Streams, Ticket, TopicFilter, consumer_letters, feed,
        feed_bytes, is_logged, letter_bytes, letter_control, letter_options, log_options, of_other_queue,
    };
}
mod storage_directory {
    use eventstream::storage::directory::{DataDirectory, LastEnd, Owner};
}
mod storage_disk {
    use eventstream::storage::disk::{
        Disk, DiskFile, Faults, FaultyDisk, RealDisk, for_process, make_directory, power_cut,
    };
}
mod storage_format {
    use eventstream::storage::format::{
        HEADER_BYTES, Kind, LetterQueue, PREFIX_BYTES, RECORD_ALIGN, RECORD_BYTES_MAX, RECORD_BYTES_MIN,
        REJECTION_BYTES_MAX, Record, RecordView, Reference, STREAM_NAME_BYTES_MAX, SegmentHeader, SegmentName, encode,
        encoded_bytes, event_bytes, is_without_quorum, parse_reason, reason_name, reason_of, reason_of_letter,
        rejection_text,
    };
}
mod storage_letters {
    use eventstream::storage::letters::{
        HeldLetters, Letter, LetterCounts, LetterFilter, LetterOptions, LetterReader, Letters,
    };
}
mod storage_log {
    use eventstream::storage::log::{
        AgeClock, Appended, Cut, Damaged, EventLog, Findings, Fsync, Gap, INDEX_INTERVAL_BYTES, Index, Item, LogCounts,
        LogOptions, Missing, Position, Quarantined, Reader, Recovery, Refused, Segment, Start, Survey, Surveyed,
        Truncated, Trust, View,
    };
}
mod storage_topics {
    use eventstream::storage::topics::{TopicFilter, TopicSet};
}
mod subscribe {
    use eventstream::subscribe::{
        Delivered, DeliveryAgent, DeliveryLimits, DeliverySpec, DurableSpec, Events, EventsHandle, Interest, Item,
        KeptSpec, Listed, LiveConsumer, LiveProducer, Message, NameCommand, NameControl, NameKind, Outlet, OutletEnd,
        Positions, Refusal, Saving, Sender, SenderLimits, SenderSpec, SharedPositions, Store, Streams, SubscribeError,
        Subscription, SubscriptionLink, Turn, WriteLock, Writer, link, live_link, live_link_bytes, outlet,
        outlet_bytes,
    };
}
mod subscribe_durable {
    use eventstream::subscribe::durable::{
        DurableConsumers, DurableSpec, Key, Listed, NOT_LEADER, NameKind, Positions, Saved, Saving, SharedPositions,
        Store,
    };
}
mod subscribe_request {
    use eventstream::subscribe::request::{
        COUNT, ConsumerOptions, DONE, From, Kept, Refused, Request, SUBSCRIBE, Slow, StartFrom, Subscribe, UNSUBSCRIBE,
        read,
    };
}
mod topology {
    use eventstream::topology::{
        AgentPlan, Cache, Cpu, DEAD_LETTER, DEAD_LETTER_LINK_DEPTH, Described, DescribedNic, LOG, LinkPlan, Machine,
        Nic, Node, Plan, PlanError, PoolPlan, REPLAY, Role, RunnerPlan, SUBSCRIBERS, ack_link_depth, confine,
    };
}
mod worker {
    use eventstream::worker::{
        CountingHandler, EventView, Handler, HandlerFactory, Outcome, RetryPolicy, RetryQueue, WindowEvent, WindowView,
        Windows, WindowsSpec, Worker, WorkerSpec,
    };
}
