//! The effect of each step on the state.

use crate::{
    key::Key,
    rule::{Exemption, Uptime},
    setup::{Disk, Setup},
    state::{Client, FOREVER, Link, Phase, Reply, Request, Server, State},
    steps::Step,
};

impl Setup {
    /// Changes `state` as the step requires.
    pub fn apply(&self, state: &mut State, step: Step) {
        match step {
            Step::Tick => self.tick(state),
            Step::Begin { client, request, ttl } => {
                let valid_left = state.clients[client].valid_left;
                state.clients[client] =
                    Client { phase: Phase::Requesting, request, ttl, round_left: ttl, valid_left };
                state.links(client).for_each(|link| link.reply = Reply::Missing);
            }
            Step::Execute { client, server } => self.execute(state, client, server),
            Step::Succeed { client } => {
                let own = &mut state.clients[client];
                (own.phase, own.valid_left) = (Phase::Confirmed, own.round_left);
                let votes = state.links(client).filter(|link| link.reply == Reply::Vote);
                votes.for_each(|link| link.reply = self.spent());
            }
            Step::Restore { client, server } => {
                let ttl = state.clients[client].ttl;
                let Server { key, links, .. } = state.server(server);
                links[client].reply = Reply::Spent;
                links[client].had_key |= self.run(key, client, Request::Acquire, ttl);
                if self.rule.extension == Exemption::VotedBefore {
                    links[client].vote_left = 0;
                }
            }
            Step::LateCopy { client, server, request, ttl } => {
                self.run(&mut state.server(server).key, client, request, ttl);
            }
            Step::End { client } => self.end(state, client, Phase::Ended),
            Step::IntoParts { client } => self.end(state, client, Phase::Transferred),
            Step::Release { client, server } => state.server(server).key.release(client),
            Step::Save { server } => state.server(server).snapshot = state.server(server).key,
            Step::Restart { server, disk } => {
                let server = state.server(server);
                server.guard_left = self.max_ttl;
                server.key = match disk {
                    Disk::Everything => server.key,
                    Disk::Nothing => Key::default(),
                    Disk::Snapshot => server.snapshot,
                };
                state.restarts_left -= 1;
                if state.restarts_left == 0 {
                    state.servers.iter_mut().for_each(|(server, _)| server.snapshot = Key::default());
                }
            }
        }
    }

    /// Executes the request of the client's latest round, and applies the rule to the reply.
    fn execute(&self, state: &mut State, client: usize, server: usize) {
        let own = state.clients[client];
        let server = state.server(server);
        let is_granted = self.run(&mut server.key, client, own.request, own.ttl);
        let previous = server.links[self.previous_holder(client, own.request)];
        let may_vote = self.rule.may_vote(server, own.request, previous);
        let tracks_restores = self.restores && !self.late_copies;
        let link = &mut server.links[client];
        link.had_key |= is_granted && tracks_restores;
        link.reply = if is_granted && may_vote {
            self.record_vote(link, own)
        } else if is_granted && self.rule.uptime == Uptime::AtReply {
            Reply::VoteAfter(server.guard_left)
        } else if !is_granted && own.request != Request::Acquire && tracks_restores {
            Reply::Refused
        } else {
            self.spent()
        };
    }

    /// Remembers a vote for as long as the rule says, even if the round fails or has already succeeded.
    fn record_vote(&self, link: &mut Link, client: Client) -> Reply {
        link.vote_left = link.vote_left.max(self.rule.vote_duration(client.round_left));
        if client.phase == Phase::Requesting { Reply::Vote } else { self.spent() }
    }

    /// Returns the reply to remember if it has no further effect. With late copies, the server may execute
    /// the request again, so the model need not remember that it has replied.
    fn spent(&self) -> Reply {
        if self.late_copies { Reply::Missing } else { Reply::Spent }
    }

    fn tick(&self, state: &mut State) {
        for (server, _) in &mut state.servers {
            server.key.tick();
            server.snapshot.tick();
            server.guard_left = server.guard_left.saturating_sub(1);
        }
        for client in self.indices() {
            let own = &mut state.clients[client];
            let runs_out = own.valid_left == 1 || own.round_left == 1;
            (own.round_left, own.valid_left) =
                (own.round_left.saturating_sub(1), own.valid_left.saturating_sub(1));
            let own = *own;
            for link in state.links(client) {
                if link.vote_left != FOREVER {
                    link.vote_left = link.vote_left.saturating_sub(1);
                }
                link.reply = match link.reply {
                    Reply::VoteAfter(1) => self.record_vote(link, own),
                    Reply::VoteAfter(ticks) => Reply::VoteAfter(ticks - 1),
                    reply => reply,
                };
            }
            if runs_out {
                self.end(state, client, Phase::Ended);
            }
        }
    }

    /// Ends a client, and forgets everything about it that no later step reads.
    fn end(&self, state: &mut State, client: usize, phase: Phase) {
        state.clients[client] = Client { phase, ..Client::default() };
        let transfers_votes = phase == Phase::Transferred && self.rule.takeover == Exemption::VoteIsRunning;
        for link in state.links(client) {
            *link = Link { vote_left: if transfers_votes { link.vote_left } else { 0 }, ..Link::default() };
        }
    }

    /// Runs a request's script on a key, and returns whether the server grants the request.
    fn run(&self, key: &mut Key, client: usize, request: Request, ttl: u8) -> bool {
        match request {
            Request::Acquire => key.acquire(client, ttl, self.conflicts(client)),
            Request::Replace => key.replace(self.previous_holder(client, request), client, ttl),
            Request::Extend => key.extend(client, ttl),
        }
    }

    /// Returns the client whose lock the request continues: the sender in a takeover, and otherwise `client`.
    fn previous_holder(&self, client: usize, request: Request) -> usize {
        self.sender(client).filter(|_| request == Request::Replace).unwrap_or(client)
    }
}
