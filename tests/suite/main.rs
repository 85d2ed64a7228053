//! The integration tests, which are compiled into one program named `it`.
//!
//! Tests of timing and faults run on in-memory nodes in simulated time. Tests use real servers only for
//! behavior that an in-memory node cannot show. Declare each new test file in this file.
//!
//! The modules that start real servers need Linux. `tests/run-portable` runs the other modules.

#![allow(clippy::unwrap_used, reason = "a panic is how a test fails")]
#![allow(clippy::future_not_send, reason = "the simulation has one thread")]

#[cfg(target_os = "linux")]
mod built;

/// Tests that run the `redlock` command as a process, against real servers.
#[cfg(target_os = "linux")]
mod cli {
    mod at_least;
    mod broadcast;
    mod default_guard;
    mod descendants;
    mod force_release;
    mod gate;
    mod loss;
    mod orphans;
    mod outages;
    mod pauses;
    mod planned_switch;
    pub(crate) mod process;
    mod process_tree;
    mod production_crontab;
    mod restart_guard;
    mod runs;
    mod secrets;
    mod sentinel;
    mod sharing;
    mod signals;
    mod spreading;
    mod status;
    mod stopping;
    mod terminal;
    mod timeout;
    mod wait_for_servers;
    mod watchdog;
}

mod conformance;

/// Tests of how the adapters connect, and how they recover from broken connections.
#[cfg(target_os = "linux")]
mod connections {
    mod cut_network;
    mod fixed_address;
    mod fred;
    mod fred_budget;
    mod idle_timeout;
    mod odd_replies;
    pub(crate) mod opened;
    mod reconnecting;
    mod redis_rs;
    mod refused;
    pub(crate) mod requests;
    mod retransmission;
    mod stale_commands;
    mod unresponsive;
}

#[cfg(target_os = "linux")]
mod interop;
mod links;
mod manual;
mod modules;
mod reviewers_tables;

/// Tests on tokio and smol, including runtimes that stall or shut down and threads that exit.
#[cfg(target_os = "linux")]
mod runtimes {
    mod batching;
    mod child_process;
    mod exit;
    mod outliving_guard;
    mod restart_guard;
    mod shutdown;
    mod smol;
    // A test in this module pauses tokio's clock, which needs the feature.
    #[cfg(feature = "telemetry")]
    mod spreading;
    mod thread_end;
    mod tokio;
}

/// Tests of locks on real servers, Clusters and masters that Sentinel monitors.
#[cfg(target_os = "linux")]
mod servers {
    mod acl;
    mod batch_recipe;
    mod batches;
    mod cluster;
    mod cluster_errors;
    mod cluster_lanes;
    mod conformance;
    mod conversion;
    mod database_numbers;
    mod default_guard;
    mod duplicate_servers;
    mod errors;
    pub(crate) mod eviction;
    mod faults;
    mod fencing;
    mod fred_backlog;
    mod fred_cluster;
    mod fred_replies;
    mod fred_sentinel;
    mod handover;
    mod idle_failover;
    pub(crate) mod info_permission;
    mod inspecting;
    mod kept_restarts;
    mod leader;
    mod local_servers;
    mod locking;
    mod lua;
    mod names;
    pub(crate) mod native_release;
    mod notes;
    pub(crate) mod ordering;
    mod paused_holder;
    mod queue;
    mod recommended_settings;
    mod replicas;
    mod restart_guard;
    mod script_model;
    mod sent_commands;
    mod sentinel;
    mod sentinel_mistakes;
    mod server_info;
    mod server_list;
    mod sharing;
    mod spreading;
    mod stopped;
    mod tls;
    mod unlocking;
    mod unpinned_guard;
    mod urls;
    mod watching;
}

/// Tests of timing, ordering and node failures, on in-memory nodes in simulated time.
mod in_memory {
    mod assumptions;
    mod bounds;
    mod burst_recipe;
    mod cache_recipe;
    mod cleanup;
    mod combinators;
    mod contention;
    mod default_guard;
    mod duplicate_servers;
    mod eager_extensions;
    mod enclosing_lock;
    mod errors;
    mod expired;
    mod extending;
    mod fenced_holds;
    pub(crate) mod fencing;
    mod fifo_recipe;
    mod first_program;
    mod handover;
    mod input_limits;
    mod inspecting;
    mod keep_alive;
    mod key_prefix;
    mod known_loss;
    mod leader_recipe;
    mod lease_end;
    mod leftover_keys;
    mod limits;
    mod lock_any;
    mod locking;
    mod long_locks;
    mod max_attempts;
    mod memory_backend;
    mod min_hold;
    pub(crate) mod notes;
    pub(crate) mod odd_nodes;
    mod outages;
    mod overload;
    mod own_keys;
    mod panics;
    mod periodic_recipe;
    mod pool_recipe;
    // These tests pause tokio's clock with `test-util`, which the `telemetry` feature enables.
    #[cfg(feature = "telemetry")]
    mod production_service;
    pub(crate) mod queue;
    mod readers_and_writers;
    mod releasing;
    mod replaced_manager;
    pub(crate) mod restart_guard;
    mod reused_id;
    mod rolling_restart;
    mod scale;
    mod sharing;
    mod short_ttl;
    mod slow_first_attempt;
    mod slow_replies;
    mod spawned_using;
    mod split_votes;
    mod spreading;
    mod turns;
    mod using;
    mod waiting;
    mod watching;
}

/// Short runs of the stress tests, which also show that those tests can fail.
mod stress {
    #[cfg(target_os = "linux")]
    mod chaos;
    #[cfg(target_os = "linux")]
    mod fencing;
    mod promises;
    mod simulation;
}

/// Tests of spans, events and metrics.
#[cfg(feature = "telemetry")]
mod telemetry {
    mod calls;
    pub(crate) mod capture;
    #[cfg(target_os = "linux")]
    mod flapping;
    mod gauges;
    mod limits;
    mod metrics;
    mod no_expiry;
    mod recorders;
    #[cfg(target_os = "linux")]
    mod scrapes;
    mod spreading;
    mod vote_counts;
}
