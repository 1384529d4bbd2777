package main

// edit replaces old with new in a source file, which must contain old exactly once.
type edit struct{ file, old, new string }

// mutant is a deliberate bug, with the test that must detect it.
type mutant struct {
	name      string
	guarantee string // the guarantee that the bug breaks, as numbered in the README
	edits     []edit
	pkg       string
	test      string // the exact name of a top-level test in pkg
	assertion string // a regular expression for the test's failure message
}

// The random test of the whole system has no scenario for any mutant. It gets twenty minutes to find one.
const (
	systemPkg  = "./test/system"
	systemTest = "TestEveryFeatureKeepsTheGuaranteesAmongFaults"
)

// The fixed scenario for retention is part of the gate. It must find its mutants in a single run.
const (
	retentionTest = "TestG06RetentionIsExact"
	limiterFile   = "waypoint/internal/leader/limiter/limiter.go"
)

// scriptDiffers returns the assertion that a block of the named datadriven script has produced the wrong output. The
// block's commands come between its position and the complaint.
func scriptDiffers(script string) string { return script + `:\d+:\n(.*\n){1,12}.*expected:` }

var mutants = []mutant{
	{
		name: "browsers-take-no-turns", guarantee: "G15",
		edits: []edit{{"waypoint/internal/storeclient/browser.go", `PerName: 1`, `PerName: 0`}},
		pkg:   "./waypoint/internal/storeclient", test: "TestG15BrowsersOfOneUserTakeTurns",
		assertion: `want \["alice"\]`,
	},
	{
		name: "unrouted-job-is-accepted", guarantee: "G19",
		edits: []edit{{"router/internal/content/message.go", `m.durable = header.Durable`, ``}},
		pkg:   systemPkg, test: "TestG19OnlyTopicsDiscardMessages",
		assertion: `can reach no one was accepted`,
	},
	{
		name: "client-discards-a-repeated-id", guarantee: "G19",
		edits: []edit{{"waypoint/client/repeats.go", `m.annotateRepeat(x.number)`, ``}},
		pkg:   "./waypoint/client", test: "TestG19OnlyARetryRepeatsTheKeyOfAnEarlierMessage",
		assertion: `a repeated ID: got the number <nil>`,
	},
	{
		name: "full-temporary-queue-accepts", guarantee: "G19",
		edits: []edit{{"router/internal/forward/temporary/queue.go", `d.Retract(errFull)`, ``}},
		pkg:   systemPkg, test: "TestG19OnlyTopicsDiscardMessages",
		assertion: `a temporary queue has accepted`,
	},
	{
		name: "held-acknowledgement-has-no-timer", guarantee: "G04",
		edits: []edit{{"waypoint/internal/leader/state.go", `return min(sleep, hold.Remaining(now))`, `return sleep`}},
		pkg:   "./test/sim", test: "TestAcknowledgementIsPutOffOnlyBrieflyAndIfNobodyWaits",
		assertion: `an acknowledgement was committed after`,
	},
	{
		name: "system-held-acknowledgement-is-forgotten", guarantee: "G04",
		edits: []edit{{"waypoint/internal/leader/state.go", `if !hold.IsHolding() {`, `if true {`}},
		pkg:   systemPkg, test: systemTest,
		assertion: `has not marked a redelivery|has repeated a message that was accepted`,
	},
	{
		name: "lost-wake-up", guarantee: "G14",
		edits: []edit{{"waypoint/internal/dispatch/search.go", `c.searches.setCaughtUp(x, false, &c.consumers)`, ``}},
		pkg:   "./waypoint/internal/dispatch", test: "TestG14RandomHistoriesKeepTheInvariantsAndDrain",
		assertion: `but does not get`,
	},
	{
		name: "crash-blames-the-oldest-delivery", guarantee: "G16",
		edits: []edit{{"waypoint/internal/dispatch/outcome.go", `o.Counted = c.recordAbandoned(e)`, `c.recordAbandoned(e)`}},
		pkg:   "./waypoint/internal/dispatch", test: "TestG16CrashesCountOnlyAgainstTheirCause",
		assertion: `is blamed for a crash`,
	},
	{
		name: "lone-worker-repeats-every-job", guarantee: "G14",
		edits: []edit{{"waypoint/internal/dispatch/outcome.go", `c.repeatedlyFailed++`, ``}},
		pkg:   "./waypoint/internal/dispatch", test: "TestG14LoneWorkerGetsPastFailingJobs",
		assertion: `no good job after`,
	},
	{
		name: "failover-forgets-superseded-deliveries", guarantee: "G3",
		edits: []edit{{"waypoint/internal/shard/restore.go", `f.superseded = record.Superseded`, ``}},
		pkg:   "./waypoint/internal/leader", test: "TestG03Scripts",
		assertion: scriptDiffers("g03_older_value_never_follows"),
	},
	{
		name: "skipped-update-supersedes", guarantee: "G6",
		edits: []edit{{"waypoint/internal/leader/limiter/append.go", `seq <= endOf(sub) &&`, `endOf != nil &&`}},
		pkg:   "./waypoint/internal/leader", test: "TestG06Scripts",
		assertion: scriptDiffers("g06_updates_overflow_nothing"),
	},
	{
		name: "split-delivery-costs-two-credits", guarantee: "G14",
		edits: []edit{{"router/endpoint/sender.go", `if s.withinDeliveryLocked() && peerCount == s.count+1 {`, `if false {`}},
		pkg:   "./router/endpoint", test: "TestG14FlowDuringADeliveryKeepsTheCredit",
		assertion: `the credit is 1, want 2`,
	},
	{
		name: "handlers-ignore-groups", guarantee: "G3",
		edits: []edit{{"waypoint/client/handlers.go", `p.groups[group] = nil`, ``}},
		pkg:   "./test/e2e/client", test: "TestG03ConcurrentHandlersKeepTheOrderOfAGroupAndFinishAtShutdown",
		assertion: `a2 has started`,
	},
	{
		name: "owner-reads-every-dead-letter", guarantee: "G13",
		edits: []edit{{"waypoint/internal/leader/message/search.go", `origin.Owner != s.LettersOf &&`, `false &&`}},
		pkg:   "./cmd/posthouse/internal/node", test: "TestG13OwnerReadsAndRequeuesOnlyItsOwnDeadLetters",
		assertion: `"bob" sees the dead letters of`,
	},
	{
		name: "application-sees-every-queue", guarantee: "G13",
		edits: []edit{{"waypoint/internal/operations/owner.go", `return v.user.Check(auth.Receive, address) == nil`, `return true`}},
		pkg:   "./test/e2e/auth", test: "TestG13ApplicationSeesOnlyItsOwnSubscriptions",
		assertion: `want the user's subscription and queue`,
	},
	{
		name: "dead-letters-ignore-permissions", guarantee: "G13",
		edits: []edit{{"waypoint/deadletters.go", `return move.ErrDenied`, `_ = move.ErrDenied`}},
		pkg:   "./cmd/posthouse/internal/node", test: "TestG13DeadLettersFollowThePermission",
		assertion: `revoked: the message was moved`,
	},
	{
		name: "outage-rejects-publishes", guarantee: "G16",
		edits: []edit{{"router/internal/forward/publisher/route.go", `m.wait = r.wait`, ``}},
		pkg:   "./router/internal/forward", test: "TestG16PublishesWaitThroughAnOutageInOrder",
		assertion: `was not accepted after the outage`,
	},
	{
		name: "outage-never-closes-connections", guarantee: "G16",
		edits: []edit{{"router/internal/forward/publisher/outage.go", `return byStore &&`, `return !byStore &&`}},
		pkg:   "./router/internal/forward", test: "TestG16MessageThatTheStoreFailsClosesItsConnection",
		assertion: `want the connection closed`,
	},
	{
		name: "lost-recheck", guarantee: "G14",
		edits: []edit{{"waypoint/internal/dispatch/search.go", `x.search.in(e.list).reconsider(e.key())`, ``}},
		pkg:   "./waypoint/internal/dispatch", test: "TestG14RandomHistoriesKeepTheInvariantsAndDrain",
		assertion: `but does not get`,
	},
	{
		name: "retries-starve-other-messages", guarantee: "G14",
		edits: []edit{{"waypoint/internal/dispatch/step.go", `if !x.search.tookRetry {`, `if true {`}},
		pkg:   "./waypoint/internal/dispatch", test: "TestG14EndlessRetriesStarveNothing",
		assertion: `the last good message is not done`,
	},
	{
		name: "rollbacks-starve-other-messages", guarantee: "G14",
		edits: []edit{{"waypoint/internal/dispatch/filing.go", `e.RetryAt = min(e.RetryAt, c.now)`, `e.RetryAt = 0`}},
		pkg:   "./waypoint/internal/dispatch", test: "TestG14RollbacksWithPrefetchStarveNothing",
		assertion: `good jobs are done`,
	},
	{
		name: "small-copy-overtakes-a-large-one", guarantee: "G3",
		edits: []edit{{"router/internal/forward/neighbor/bulk.go", `l.bulk.lastPositions[routeOf(d)] = bulkPosition{x, x.enqueued}`, ``}},
		pkg:   "./router/internal/forward/neighbor", test: "TestG03SmallCopyDoesNotOvertakeALargeOne",
		assertion: `received \[small\], want \[\]`,
	},
	{
		name: "large-copy-overtakes-small-ones", guarantee: "G3",
		edits: []edit{{"router/internal/forward/neighbor/bulk.go", `l.bulk.awaitsFlush[d] = true`, ``}},
		pkg:   "./router/internal/forward/neighbor", test: "TestG03LargeCopyDoesNotOvertakeSmallOnes",
		assertion: `received \[large after\], want \[\]`,
	},
	{
		name: "slow-publisher-holds-up-others", guarantee: "G15",
		edits: []edit{{"router/internal/forward/inbound.go", `d.User = delivery.UserID(label.User)`, ``}},
		pkg:   "./router/internal/forward", test: "TestG15SlowPublisherHoldsUpNoOtherUser",
		assertion: `an unfinished message timed out`, // only that lets the small message pass
	},
	{
		name: "broker-rejection-drops-a-stored-message", guarantee: "G1",
		edits: []edit{{"router/internal/bridge/outcome.go", "d.outcome = amqp.Modified{DeliveryFailed: true}\n\t\td.pause = true", ``}},
		pkg:   "./test/e2e/broker", test: "TestG01BrokerRejectionDropsNothing",
		assertion: `messages at the broker`,
	},
	{
		name: "bridge-echoes-a-topic", guarantee: "G5",
		edits: []edit{{"router/internal/bridge/trace.go", `(has(traceCopied) || has(traceFromBroker))`, `has(traceCopied)`}},
		pkg:   "./test/e2e/broker", test: "TestG05TopicBridgedBothWaysDeliversEachMessageOnce",
		assertion: `messages sent to the broker`,
	},
	{
		name: "sites-share-an-exported-backlog", guarantee: "G1",
		edits: []edit{{"waypoint/internal/operations/manifest.go", `*withoutGeneratedName(rule, access)`, `rule`}},
		pkg:   "./test/e2e/broker", test: "TestEachSiteKeepsItsOwnBacklog",
		assertion: `two sites share a backlog`,
	},
	{
		name: "site-message-is-stored-twice", guarantee: "G5",
		edits: []edit{{"waypoint/internal/shard/sources.go", `found.HasMessage = s.hasChecksum(&o.Stamp, &found.Compared)`, ``}},
		pkg:   "./test/e2e/broker", test: "TestG05ForwardedMessagesAreStoredOnce",
		assertion: `not once and in order`,
	},
	{
		name: "site-rollback-loses-messages", guarantee: "G1",
		edits: []edit{{"waypoint/internal/leader/dispatcher.go", `out.Stamp.Checksum = m.Checksum()`, ``}},
		pkg:   "./test/e2e/broker", test: "TestG01RolledBackSourceLosesNoMessage",
		assertion: `not once and in order`,
	},
	{
		name: "site-message-passes-a-refused-one", guarantee: "G3",
		edits: []edit{{"router/internal/bridge/order.go", `after = last.Checksum`, ``}},
		pkg:   "./test/e2e/broker", test: "TestG03ForwardedMessageDoesNotPassARefusedOne",
		assertion: `not once and in order`,
	},
	{
		name: "site-does-not-wait-for-a-subscription", guarantee: "G1",
		edits: []edit{{"waypoint/internal/storeclient/origin.go", `return found != ""`, `return true`}},
		pkg:   "./test/e2e/broker", test: "TestG01RuleWaitsForTheFirstSubscription",
		assertion: `the status of tele`,
	},
	{
		name: "site-waits-for-a-forgotten-backlog", guarantee: "G14",
		edits: []edit{{"waypoint/internal/leader/ingest/origin.go", `return since != 0 &&`, `return since == 0 ||`}},
		pkg:   "./test/e2e/broker", test: "TestG14ForwardedMessageIsALocalPublish",
		assertion: `the backlog of tele`,
	},
	{
		name: "site-upstream-drops-are-not-reported", guarantee: "G6",
		edits: []edit{{"waypoint/internal/shard/sources.go", `ac.addUpstreamDrops(s, o)`, ``}},
		pkg:   "./test/e2e/broker", test: "TestG06DropsReachTheOtherSideOnce",
		assertion: `reported gaps`,
	},
	{
		name: "site-message-returns", guarantee: "G5",
		edits: []edit{
			{"router/internal/forward/publisher/rule.go", `m.Content.MarkForwarded(m.user)`, ``},
			{"waypoint/internal/leader/ingest/selector.go", `in.offerEcho(p, t)`, ``},
		},
		pkg: "./test/e2e/broker", test: "TestG06DropsReachTheOtherSideOnce",
		assertion: `not once and in order|the backlog of back`,
	},
	{
		name: "site-forwards-for-any-user", guarantee: "G13",
		edits: []edit{{"router/common/auth/permissions.go", `p.Check(Forward, address)`, `p.Check(Send, address)`}},
		pkg:   "./test/e2e/broker", test: "TestG13HubAuthorizesEachForwardedMessage",
		assertion: `the status of tele`,
	},
	{
		name: "token-logs-in-as-any-user", guarantee: "G13",
		edits: []edit{{"router/common/auth/jwt.go", `b.Issuer == t.issuerName && b.matches(t.claims)`, `b.Issuer == t.issuerName`}},
		pkg:   "./router/common/auth", test: "TestG13InvalidJWTIsRefusedWithItsReason",
		assertion: `another subject: got <nil>`,
	},
	{
		name: "revoked-certificate-stays-connected", guarantee: "G13",
		edits: []edit{{"router/common/auth/certificates.go", `return l.guard.current().checkCertificate(l.serial)`, `return nil`}},
		pkg:   "./test/e2e/auth", test: "TestG13RevokedCertificateStaysOut",
		assertion: `a connection outlives its credential`,
	},
	{
		name: "routers-get-broker-passwords", guarantee: "G13",
		edits: []edit{{"router/common/auth/state.go", `map[string]*Role{}, nil`, `map[string]*Role{}, s.Brokers`}},
		pkg:   "./test/e2e/broker", test: "TestG13BridgeLogsInAndKeepsItsSecretsOnMembers",
		assertion: `node relay has the password`,
	},
	{
		name: "emptied-founder-forms-a-cluster", guarantee: "G12",
		edits: []edit{{"raft/unlisted_caller.go", `if len(n.names) > 1 ||`, `if len(n.names) > 0 ||`}},
		pkg:   "./test/sim", test: "TestG12EmptiedFounderFormsNoSecondCluster",
		assertion: `a has formed a second cluster`,
	},
	{
		name: "outdated-recovery-does-not-listen", guarantee: "G12",
		edits: []edit{{"raft/lineage.go", `if n.unlistedCallers.mayConfirm() && `, `if `}},
		pkg:   "./test/sim", test: "TestG12CopyFromBeforeGrowthYields",
		assertion: `the recovered copy leads`,
	},
	{
		name: "outdated-node-is-promoted", guarantee: "G12",
		edits: []edit{{"raft/internal/membership/steps.go", ` && !(sole && c.Copying)`, ``}},
		pkg:   "./test/sim", test: "TestG12SingleNodeStaysTheOnlyVoterDuringTheCopy",
		assertion: `want only a`,
	},
	{
		name: "feature-level-ignores-a-lagging-member", guarantee: "G12",
		edits: []edit{{"waypoint/features.go", `case !ready:`, `case !ready && false:`}},
		pkg:   "./waypoint", test: "TestG12FeatureLevelWaitsForEveryMember",
		assertion: `behind: got level 3`,
	},
	{
		name: "existing-store-stays-readable", guarantee: "G13",
		edits: []edit{{"storage/open.go", `s.restrictDirectories()`, ``}},
		pkg:   "./storage", test: "TestG13OtherUsersCannotReadTheStore",
		assertion: `in an existing store, "state" has the mode 755`,
	},
	{
		name: "metrics-name-users-without-a-login", guarantee: "G13",
		edits: []edit{{"cmd/posthouse/internal/node/metrics.go", `[]string{"user", "owner",`, `[]string{"owner",`}},
		pkg:   "./cmd/posthouse/internal/node", test: "TestG13MetricsWithoutALoginHaveNoNames",
		assertion: `without a login has "anonymous": true`,
	},
	{
		name: "virtual-host-is-ignored", guarantee: "G11",
		edits: []edit{{"router/internal/management/conn.go", `!isNamed || name == served`, `!isNamed || name != ""`}},
		pkg:   "./cmd/posthouse/internal/node", test: "TestG11OtherVirtualHostsAreRefused",
		assertion: `vhost:staging is not refused`,
	},
	{
		name: "system-selector-misses-a-uuid", guarantee: "G19",
		edits: []edit{{"router/amqp/selector/value.go", `id, ok := r.UUID(); ok {`, `id, ok := r.UUID(); ok && false {`}},
		pkg:   systemPkg, test: "TestG19SelectorsMatchEveryTypeOfProperty",
		assertion: `has lost an accepted message`,
	},
	{
		name: "selector-misses-a-costly-message", guarantee: "G19",
		edits: []edit{{"router/amqp/selector/selector.go", ` == yes || m.gaveUp`, ` == yes`}},
		pkg:   "./router/amqp/selector", test: "TestG19LongStringsCostBoundedWorkAndLoseNothing",
		assertion: `does not select in evaluation`,
	},
	{
		name: "feature-level-not-recorded", guarantee: "G12",
		edits: []edit{{"storage/level.go", `	s.identity.FeatureLevel = level
`, ``}},
		pkg: "./test/sim", test: "TestG12FeatureLevelIsRecordedOnEveryNode",
		assertion: `an older build opens the directory`,
	},
	{
		name: "status-counts-dead-voters", guarantee: "G12",
		edits: []edit{{"waypoint/cluster.go", `if r.Live && r.CaughtUp && isIntact`, `if r.CaughtUp && isIntact`}},
		pkg:   "./waypoint", test: "TestG12HealthReportsToleratedFailuresAndProblems",
		assertion: `a b c:down: tolerates 1 failures, want 0`,
	},
	{
		name: "status-counts-slow-voters", guarantee: "G18",
		edits: []edit{{"raft/internal/membership/status.go", `return s.CaughtUp && !s.Lagging`, `return s.CaughtUp`}},
		pkg:   "./test/system", test: "TestG18StatusCountsNoSlowMember",
		assertion: `a member promises too much`,
	},
	{
		name: "fewer-replicas-without-confirmation", guarantee: "G12",
		edits: []edit{{"cmd/posthouse/internal/cli/cluster/effect.go", `if after < before {`, `if false {`}},
		pkg:   "./cmd/posthouse/internal/cli/cluster", test: "TestG12FewerReplicasNeedConfirmation",
		assertion: `four members: got ""`,
	},
	{
		name: "new-disk-counts-its-own-vote", guarantee: "G12",
		edits: []edit{{"cmd/posthouse/internal/cli/cluster/members.go", `r.Node != name && isHealthy`, `isHealthy`}},
		pkg:   "./cmd/posthouse/internal/cli/cluster", test: "TestG12NewDiskNeedsAQuorumOfTheOthers",
		assertion: `another is down: got <nil>`,
	},
	{
		name: "recovery-skips-the-log", guarantee: "G1",
		edits: []edit{{"raft/recover.go", `index <= g.log.Last(); index++`, `index == 0; index++`}},
		pkg:   "./test/sim", test: "TestRecoveryInterruptedByPowerLossCanBeRepeated",
		assertion: `lost|missing`,
	},
	{
		name: "merge-takes-absent-for-empty", guarantee: "G1",
		edits: []edit{{"raft/recover_import.go", `case c.Usable() || slices`, `case damage == nil || slices`}},
		pkg:   "./test/sim", test: "TestG01RecoveryTakesTheBestCopyOfEachGroup",
		assertion: `taken for an empty one`,
	},
	{
		name: "merge-prefers-its-own-copy", guarantee: "G1",
		edits: []edit{{"raft/internal/membership/inventory_choice.go", `better := !c.Usable() || held.Newer(c.Copy)`, `better := !c.Usable()`}},
		pkg:   "./test/sim", test: "TestG01RecoveryNoticesMembersThatRanAfterTheirExport",
		assertion: `lost|missing`,
	},
	{
		name: "merge-ignores-terms", guarantee: "G1",
		edits: []edit{{"raft/internal/membership/inventory.go", `cmp.Compare(c.Term, other.Term), `, ``}},
		pkg:   "./raft/internal/membership", test: "TestChoose",
		assertion: `longer log: chose`,
	},
	{
		name: "merge-forgets-a-discard", guarantee: "G1",
		edits: []edit{{"raft/recover_import.go", `r.recordCopies(ids, Inventory{})`, `r.recordCopies(nil, Inventory{})`}},
		pkg:   "./test/sim", test: "TestG01InterruptedImportCanBeRepeated",
		assertion: `a discarded group was taken`,
	},
	{
		name: "merge-exports-without-the-log", guarantee: "G1",
		edits: []edit{{"raft/recover_import.go", `return v, groups, r.applyLogs(ctx)`, `return v, groups, nil`}},
		pkg:   "./test/sim", test: "TestG01ExportIncludesCommandsThatAreOnlyInTheLog",
		assertion: `LOST \d+ accepted`,
	},
	{
		name: "move-ends-a-backup", guarantee: "G12",
		edits: []edit{{"raft/dormancy.go", `for g.cuts.inUse() &&`, `for false &&`}},
		pkg:   "./test/sim", test: "TestCutOutlastsMoves",
		assertion: `a move has ended an export`,
	},
	{
		name: "former-member-can-fence", guarantee: "G13",
		edits: []edit{{"raft/lineage.go", `return ok && (s.RemovedIn`, `return false && ok && (s.RemovedIn`}},
		pkg:   "./test/sim", test: "TestRecoveredFormerMemberCannotFence",
		assertion: `a former member has fenced`,
	},
	{
		name: "console-form-without-token", guarantee: "G13",
		edits: []edit{{"cmd/posthouse/internal/console/session.go", `[]byte(r.CSRF)) != 1 {`, `[]byte(r.CSRF)) > 1 {`}},
		pkg:   "./test/e2e/auth", test: "TestG13ConsolePermitsOnlyWhatTheAPIPermits",
		assertion: `want 403 and "nothing was changed"`,
	},
	{
		name: "replica-ends-when-its-move-starts", guarantee: "G12",
		edits: []edit{{"raft/dormancy.go", `Store(isEmpty && d.placed`, `Store((isEmpty || true) && d.placed`}},
		pkg:   "./test/sim", test: "TestG12OldReplicaVotesUntilItsMoveHasFinished",
		assertion: `more commands of load`,
	},
	{
		name: "placement-ignores-zones", guarantee: "G8",
		edits: []edit{{"raft/internal/placement/placement.go", `if n.Zone == "" {`, `if true {`}},
		pkg:   "./test/sim", test: "TestG08LossOfAZoneStopsNoGroup",
		assertion: `more commands of load`,
	},
	{
		name: "strangers-can-fence", guarantee: "G13",
		edits: []edit{{"raft/lineage.go", `if n.cfg.Authenticated {`, `if true {`}},
		pkg:   "./test/sim", test: "TestOnlyAuthenticatedRequestsFence",
		assertion: `a stranger has fenced`,
	},
	{
		name: "cut-without-holding-leaders", guarantee: "G1",
		edits: []edit{{"raft/cut.go", `	g.proposer.pause()
`, ``}, {"raft/cut.go", `	context.AfterFunc(held, g.proposer.resume)
`, ``}},
		pkg: "./test/sim", test: "TestG01CutIsConsistent",
		assertion: `the cut is inconsistent`,
	},
	{
		name: "cut-after-hold-expired", guarantee: "G1",
		edits: []edit{{"raft/cut.go", `	if held.Err() != nil {`, `	if false {`}},
		pkg:   "./test/sim", test: "TestG01CutIsConsistent",
		assertion: `the cut is inconsistent`,
	},
	{
		name: "client-id-shared-by-users", guarantee: "G13",
		edits: []edit{{"router/internal/clients/clientid.go", `peering.NewClientID(naming.UserOf(c), open.ContainerID)`,
			`peering.NewClientID(naming.UserOf(c)[:0], open.ContainerID)`}},
		pkg: "./router/internal/clients", test: "TestG13ClientIDsBelongToTheirUser",
		assertion: `client ID "app" of user "bob" was refused`,
	},
	{
		name: "unselected-message-skipped-by-all", guarantee: "G1",
		edits: []edit{{"waypoint/internal/dispatch/step.go", `	x.search.ready.ruleOutThrough(e)`, `	c.discard(e)`}},
		pkg:   "./waypoint/internal/leader", test: "TestG01QueueConsumersGetExactlyWhatTheySelect",
		assertion: `blue got \[`,
	},
	{
		name: "own-message-stored-despite-no-local", guarantee: "G6",
		edits: []edit{{"waypoint/internal/leader/ingest/selector.go", `MatchFrom(p.item.Client, &message)`, `Selects(&message)`}},
		pkg:   "./test/e2e/durable", test: "TestG06NoLocalSubscriptionSkipsItsClientsMessages",
		assertion: `resource-limit-exceeded`,
	},
	{
		name: "commit-without-lost-work", guarantee: "G1",
		edits: []edit{{"router/internal/txn/coordinator.go", `case t.pending > 0:`, `case false:`}},
		pkg:   "./test/conformance", test: "TestS4_4_2_OutcomeWithoutDelivery",
		assertion: `\*amqp.Detach`,
	},
	{
		name: "overdue-delivery-settled-in-transaction", guarantee: "G4",
		edits: []edit{{"router/internal/clients/durable_ack_timeout.go", `transactional || !d.isAnycast()`, `transactional && d.isAnycast()`}},
		pkg:   "./router/internal/clients", test: "TestTransactionFailsWithOverduePrefetchedMessage",
		assertion: `got 1 unsettled deliveries, want 2`,
	},
	{
		name: "late-acceptance-ignored", guarantee: "G16",
		edits: []edit{{"waypoint/internal/dispatch/late.go", `e.acceptedLate = true`, `e.acceptedLate = false`}},
		pkg:   "./waypoint/internal/leader", test: "TestG16Scripts",
		assertion: scriptDiffers("g16_late_acceptance_counts"),
	},
	{
		name: "kept-messages-are-trimmed", guarantee: "G17",
		edits: []edit{{"waypoint/internal/shard/sweep.go", `r, lookups = t.beforeRecoverable(r)`, `lookups = 0`}},
		pkg:   "./waypoint/internal/leader", test: "TestG17Scripts",
		assertion: scriptDiffers("g17_redeliver"),
	},
	{
		name: "redelivery-ignores-limits", guarantee: "G17",
		edits: []edit{{"waypoint/internal/leader/droplog/redeliver.go", `filled := backlog.Add(size)`, `filled := size`}},
		pkg:   "./waypoint/internal/leader", test: "TestG17Scripts",
		assertion: scriptDiffers("g17_redeliver"),
	},
	{
		name: "replay-delivers-copies-of-others", guarantee: "G17",
		edits: []edit{{"waypoint/internal/shard/seek.go", `c.sub, copies, model`, `c.sub, copies[:0], model`}},
		pkg:   "./waypoint/internal/leader", test: "TestG17Scripts",
		assertion: scriptDiffers("g17_seek"),
	},
	{
		name: "expired-drops-are-readable", guarantee: "G17",
		edits: []edit{{"waypoint/internal/leader/message/drops.go", `deadline != 0 && deadline <= d.now`, `deadline < 0`}},
		pkg:   "./waypoint/internal/leader", test: "TestG17Scripts",
		assertion: scriptDiffers("g17_time_limits"),
	},
	{
		name: "unknown-commit-as-rollback", guarantee: "G1",
		edits: []edit{{"router/internal/txn/commit.go", `	case store.Rejected:
		k.failLocked(t, ref, result.Err)`, `	case store.Rejected, store.Unknown:
		k.failLocked(t, ref, cmp.Or(result.Err, errIncomplete))`}},
		pkg: "./router/internal/clients", test: "TestTransactionWithUnknownOutcomeIsNoRollback",
		assertion: `got amqp:transaction:rollback.*want amqp:connection:forced`,
	},
	{
		name: "leader-sync-not-awaited-by-commit", guarantee: "G1",
		edits: []edit{{"raft/internal/transport/backoff.go", `t.cfg.AwaitSynced(args.Entries[len(args.Entries)-1].Index)`, ``}},
		pkg:   "./test/sim", test: "TestG01CommitWaitsForTheLeadersSync",
		assertion: `only one disk has synced it`,
	},
	{
		name: "leader-sync-deferred-by-a-sole-voter", guarantee: "G1",
		edits: []edit{{"raft/instance.go", ` && string(s.ID) != inst.id`, ``}},
		pkg:   "./test/sim", test: "TestG01SoleVoterCommitsOnlyAfterItsSync",
		assertion: `no disk has synced it`,
	},
	{
		name: "leader-sync-deferred-by-a-follower", guarantee: "G1",
		edits: []edit{{"raft/instance.go", ` || inst.raft.State() != hraft.Leader`, ``}},
		pkg:   "./test/sim", test: "TestG01FollowerAcknowledgesOnlyAfterItsSync",
		assertion: `before any follower had synced it`,
	},
	{
		name: "leader-sync-not-awaited-by-a-new-term", guarantee: "G1",
		edits: []edit{{"raft/internal/raftstore/stable.go", "case keyTerm:\n\t\ts.writes.begin()", `case keyTerm:`}},
		pkg:   "./test/sim", test: "TestG01DeposedLeaderFollowsOnlyAfterItsSync",
		assertion: `with an entry that is not synced`,
	},
	{
		name: "leader-sync-behind-the-watermark", guarantee: "G1",
		edits: []edit{{"storage/log.go", `l.makeVisible(entries, l.writeRecords(entries))`, `l.makeVisible(entries, l.writeRecords(entries)); l.finishAppend(start)`}},
		pkg:   "./test/sim", test: "TestG01LeaderThatLosesAnUnsyncedEntryIsNotDamaged",
		assertion: `before it was synced`,
	},
	{
		name: "leader-sync-not-timed", guarantee: "G8",
		edits: []edit{{"raft/internal/raftstore/writes.go", "\t\tsync()\n\t\tw.end()", "w.end()\nsync()"}},
		pkg:   "./test/sim", test: "TestG08LeaderWithAHangingSyncIsReplaced",
		assertion: `other leader`,
	},
	{
		name: "election-starts-late", guarantee: "G8",
		edits: []edit{{"raft/leadership.go", `inst.checkLeaderContact(w.changedAt)`, `time.Hour`}},
		pkg:   "./test/sim", test: "TestG08SilentLeaderIsReplacedWithinASecond",
		assertion: `no leader for`,
	},
	{
		name: "election-timeout-stays-fixed", guarantee: "G8",
		edits: []edit{{"raft/election.go", `HeartbeatTimeout + g.DiskAllowance()`, `HeartbeatTimeout`}},
		pkg:   "./test/sim", test: "TestG08ElectionSucceedsIfItsSyncsOutlastTheTimeout",
		assertion: `not within a minute: another leader`,
	},
	{
		name: "syncing-follower-confirms-any-leader", guarantee: "G2",
		edits: []edit{{"raft/rpc.go", `return current == leader &&`, `return current != leader ||`}},
		pkg:   "./test/sim", test: "TestG02SyncingFollowerDoesNotVerifyADeposedLeader",
		assertion: `a deposed leader was verified`,
	},
	{
		name: "election-restarts-a-copy", guarantee: "G12",
		edits: []edit{{"raft/report.go", `r.SourceTerm = g.sourceTerm()`, ``}},
		pkg:   "./test/sim", test: "TestG12TransferSurvivesElections",
		assertion: `resumes at chunk 0`,
	},
	{
		name: "election-does-not-wait-for-a-rival", guarantee: "G8",
		edits: []edit{{"raft/internal/transport/prevote.go", `(t.cfg.HeartbeatTimeout+t.cfg.DiskAllowance())/2 - time.Since(r.granted)`, `0`}},
		pkg:   "./test/sim", test: "TestG08SlowNetworkDoesNotSplitAnElection",
		assertion: `the election took \d+ terms`,
	},
	{
		name: "leader-sync-makes-a-response-stale", guarantee: "G2",
		edits: []edit{{"raft/internal/transport/backoff.go", `; isStale {`, `; isStale && false {`}},
		pkg:   "./test/sim", test: "TestG02ResponseThatWasHeldBackDoesNotVerifyALeader",
		assertion: `verified by a response from before`,
	},
	{
		name: "log-without-fsync", guarantee: "G1",
		edits: []edit{{"storage/log.go", `	l.s.fail("cannot write log", l.writer.file.SyncData())
	disk.Point(l.s.cfg.FS, "append.synced")`, `	disk.Point(l.s.cfg.FS, "append.synced")`}},
		pkg: "./test/sim", test: "TestG01PowerLossOfAllNodesLosesNoAcceptedMessage",
		assertion: `is damaged: .*: it was synced up to entry \d+ of term \d+, but now ends at`,
	},
	{
		name: "damage-taken-for-a-torn-write", guarantee: "G10",
		edits: []edit{{"storage/log_load.go", `		m = l.raiseToTail(m)
`, ``}},
		pkg: "./storage", test: "TestDamageToTheLastAppendIsDetectedAfterAKill",
		assertion: `Damage\(\) = <nil>, and the log ends at 1`,
	},
	{
		name: "snapshot-index-above-the-flush", guarantee: "G1",
		edits: []edit{{"storage/state_record.go", `	if err := st.s.flushState(ctx); err != nil {
		return err
	}
`, ``}, {"storage/state_record.go", `		OnlyReadGuaranteedDurable: true,
`, ``}},
		pkg: "./test/sim", test: "TestG01PowerLossOfAllNodesLosesNoAcceptedMessage",
		assertion: `state is damaged: state of group \d+: it was flushed up to index`,
	},
	{
		name: "segment-deleted-before-the-flush", guarantee: "G1",
		edits: []edit{{"storage/collect.go", `if hasObsolete && s.flushState(s.ctx) == nil {`, `if hasObsolete {
		defer s.flushState(s.ctx)`}},
		pkg: "./storage", test: "TestPowerLossDuringCollectionLosesNoPayload",
		assertion: `payload at byte \d+ of entry \d+: invalid record`,
	},
	{
		name: "buffered-messages-keep-their-publisher", guarantee: "G15",
		edits: []edit{{"router/internal/forward/delivery/outcome.go", `d.source.origin = nil`, ``}},
		pkg:   "./router/internal/forward", test: "TestG15MessagesKeepNothingUncharged",
		assertion: `waiting until the publishers are not charged`,
	},
	{
		name: "annotations-copied-for-each-link", guarantee: "G7",
		edits: []edit{{"router/internal/forward/subscriber/send.go", `out.SharePrefix = true`, ``}},
		pkg:   "./router/internal/forward", test: "TestG07SubscribersShareRewrittenAnnotations",
		assertion: `each link has a copy`,
	},
	{
		name: "caller-ends-its-responders-link", guarantee: "G16",
		edits: []edit{{"router/internal/clients/attach_sender.go", `opts.Orphaned = h.orphan`, ``}},
		pkg:   "./router/internal/clients", test: "TestG16ResponderSurvivesItsCallers",
		assertion: `the responder's link has ended`,
	},
	{
		name: "unsettled-deliveries-without-a-bound", guarantee: "G15",
		edits: []edit{{"waypoint/internal/storeclient/records.go", `short := bytes > a.allowance &&`, `short := false &&`}},
		pkg:   "./waypoint/internal/storeclient", test: "TestG15UnsettledDeliveriesStopAtTheirUsersMemory",
		assertion: `unsettled deliveries, and memory for`,
	},
	{
		name: "direct-gap-reported-again", guarantee: "G6",
		edits: []edit{{"router/internal/forward/subscriber/send.go", `s.gap = gap{}`, ``}},
		pkg:   "./router/internal/forward/subscriber", test: "TestG06SlowSubscriberIsToldOfEachDropOnce",
		assertion: `annotations of the next message`,
	},
	{
		name: "fan-out-without-an-allowance", guarantee: "G15",
		edits: []edit{{"router/internal/forward/subscriber/group.go", `offerWithin(g.list(), allowed,`, `offerWithin(g.list(), allowed+time.Hour,`}},
		pkg:   "./router/internal/forward", test: "TestG15CostlySelectorsPayForThemselves",
		assertion: `waited for the costly selectors`,
	},
	{
		name: "one-copy-per-pattern-of-an-edge", guarantee: "G5",
		edits: []edit{{"router/internal/forward/table/distribute.go", `served[edge] = true`, ``}},
		pkg:   "./router/internal/forward", test: "TestG05OverlappingPatternsAddNoCopies",
		assertion: `the subscriber of orders.eu.created got`,
	},
	{
		name: "pattern-beyond-the-grant", guarantee: "G13",
		edits: []edit{{"router/internal/edgeserver/conn.go", `case ec.check(auth.Receive, name) != nil:`,
			`case name[len(name)-1] != '*' && ec.check(auth.Receive, name) != nil:`}},
		pkg: "./test/e2e/auth", test: "TestG13CompromisedEdgeCannotExceedItsGrant",
		assertion: `pattern matched an address that is not granted|pattern beyond the router's grant`,
	},
	{
		name: "addresses-forgotten-at-restart", guarantee: "G1",
		edits: []edit{{"waypoint/internal/storeclient/persist.go", `t.setBase(s.Addresses)`, `t.setBase(nil)`}},
		pkg:   "./waypoint/internal/storeclient", test: "TestG01RestartWithoutQuorumUsesThePersistedTable",
		assertion: `orders: admitted without a quorum`,
	},
	{
		name: "pattern-mixes-message-ids", guarantee: "G1",
		edits: []edit{{"waypoint/internal/leader/ingest/dedup.go", `p.feed.scopeProducer(key.Producer)`, `key.Producer`}},
		pkg:   "./waypoint/internal/leader", test: "TestG01PatternDeduplicatesPerAddress",
		assertion: `want one message for each of 3 addresses`,
	},
	{
		name: "group-not-reopened", guarantee: "G1",
		edits: []edit{{"raft/fsm.go", `if past || g.fsm.snapshotting.Load() {`, `if past && g.fsm.snapshotting.Load() {`}},
		pkg:   "./test/sim", test: "TestDivergentFollowerGetsSnapshot",
		assertion: `not within a minute: all logs have the same last index`,
	},
	{
		name: "stranded-leader-stays", guarantee: "G8",
		edits: []edit{{"raft/control.go", ` Stalls: n.ownStalls(),`, ``}},
		pkg:   "./test/sim", test: "TestG08IsolatedNodeTransfersLeadership",
		assertion: `during the fault: the leaders are "abc", want`,
	},
	{
		name: "stalled-leader-stays", guarantee: "G8",
		edits: []edit{{"raft/stall.go", `if len(best) == 0 || last`, `if len(best) >= 0 || last`}},
		pkg:   "./test/sim", test: "TestG08StalledDeliveryHandsOver",
		assertion: `consuming did not resume within 10s`,
	},
	{
		name: "leader-without-large-packets-stays", guarantee: "G8",
		edits: []edit{{"raft/reach.go", `if own.Lost == 0 {`, `if own.Lost >= 0 {`}},
		pkg:   "./test/sim", test: "TestG08LeaderWithoutLargePacketsHandsOver",
		assertion: `not within a minute: b hands over`,
	},
	{
		name: "pinned-log-has-a-fixed-bound", guarantee: "G12",
		edits: []edit{{"raft/internal/snapshot/pin.go", `case used > room:`, `case used > min(room, o.cfg.Disk.VolumeSize()/4):`}},
		pkg:   "./test/sim", test: "TestG12TransferPinsTheLogThatItNeeds",
		assertion: `not within a minute: c has the snapshot`,
	},
	{
		name: "placed-shard-hears-only-voters", guarantee: "G8",
		edits: []edit{{"raft/stall.go", `return senders`, `return senders[:len(voters)]`}},
		pkg:   "./test/sim", test: "TestG08LeaderHandsOverForAMemberWithoutTheShard",
		assertion: `publishing did not resume within 10s`,
	},
	{
		name: "placed-shard-holds-publishes", guarantee: "G15",
		edits: []edit{{"waypoint/internal/storeclient/stopped.go", `s.stream.expireUnanswered(now)`, ``}},
		pkg:   "./test/sim", test: "TestG15NothingWaitsForAStoppedShard",
		assertion: `the publish in flight held its memory`,
	},
	{
		name: "placed-shard-follows-metas-disks", guarantee: "G15",
		edits: []edit{{"waypoint/disk_quorum.go", `s.group.Survey()`, `w.meta.group.Reports()`}},
		pkg:   "./test/sim", test: "TestG15ShortDisksLimitOnlyTheirOwnShards",
		assertion: `the largest backlog on the short disks is limited`,
	},
	{
		name: "progress-judged-by-pings", guarantee: "G8",
		edits: []edit{{"waypoint/monitor.go", `slices.Contains(waiting, id)`, `slices.Contains(waiting[:0], id)`}},
		pkg:   "./test/sim", test: "TestG08StalledLeaderHandsOver",
		assertion: `publishing did not resume within 10s`,
	},
	{
		name: "unhealthy-node-campaigns", guarantee: "G10",
		edits: []edit{{"raft/instance.go", `err = g.log.Probe()`, ``}},
		pkg:   "./test/sim", test: "TestG10FailedDiskDoesNotCampaign",
		assertion: `not within a minute: the fatal error from the unwritable log`,
	},
	{
		name: "outdated-replica-kept", guarantee: "G10",
		edits: []edit{{"raft/internal/snapshot/receive.go", `in.follower.RequestDiscard(o.Size)`, ``}},
		pkg:   "./test/sim", test: "TestG10SnapshotReplacesOutdatedReplica",
		assertion: `not within a minute: all replicas are equal`,
	},
	{
		name: "damaged-payload-loses-the-vote", guarantee: "G8",
		edits: []edit{{"raft/damage.go", `return ok && d.PayloadsOnly`, `return !ok && d.PayloadsOnly`}},
		pkg:   "./test/sim", test: "TestG08DamagedLeaderIsKeptUntilTheReplacementVotes",
		assertion: `not within a minute: a is reseeded`,
	},
	{
		name: "pass-backoff", guarantee: "G3",
		edits: []edit{{"waypoint/internal/dispatch/filing.go", `until > c.now {`, `until > c.now && e.group == nil {`}},
		pkg:   "./waypoint/internal/leader", test: "TestG03BackoffKeepsTheOrder",
		assertion: `got messages \[1 2\], want \[\]`,
	},
	{
		name: "delayed-never-flagged", guarantee: "G4",
		edits: []edit{{"waypoint/internal/leader/backlog.go", `m.Due <= c.maybeSeenAt ||`, `m.Due == 0 ||`}},
		pkg:   "./waypoint/internal/leader", test: "TestG04Scripts",
		assertion: scriptDiffers("g04_new_leader_flags_only_what_was_due"),
	},
	{
		name: "removal-costs-the-quorum", guarantee: "G12",
		edits: []edit{{"raft/internal/membership/steps.go", `return c.Running && c.Intact }`, `return true }`}},
		pkg:   "./test/sim", test: "TestG12RemovalWaitsForTheQuorum",
		assertion: `not within a minute: 5 more commands`,
	},
	{
		name: "removed-directory-takes-its-name-back", guarantee: "G12",
		edits: []edit{{"raft/internal/membership/roster.go", `now.Since == before.Since`, `now.Since >= before.Since`}},
		pkg:   "./test/sim", test: "TestG12DeadNodeIsReplacedAndStaysExcluded",
		assertion: `not within a minute: c is excluded|c was excluded with .*another data directory`,
	},
	{
		name: "ready-before-voting", guarantee: "G12",
		edits: []edit{{"raft/commit_history.go", `inst == nil || !g.isKnownVoter()`, `inst == nil`}},
		pkg:   "./test/sim", test: "TestG12NextNodeIsReplacedAsSoonAsReady",
		assertion: `not within a minute: \w has caught up`,
	},
	{
		name: "lease-ignored", guarantee: "G2",
		edits: []edit{{"waypoint/internal/storeclient/client.go", `if int64(c.cfg.Clock()) < l.expiry.Load() {`, `if l.expiry.Load() > 0 {`}},
		pkg:   "./waypoint/internal/storeclient", test: "TestG02PublishesWaitAfterSuspension",
		assertion: `with an expired lease: got direct`,
	},
	{
		name: "stale-namespace-accepted", guarantee: "G2",
		edits: []edit{{"waypoint/internal/storeclient/stream.go", `NoLease: e.noLease`, `NoLease: false`}},
		pkg:   "./test/sim", test: "TestG02StaleNamespaceDepthIsRefused",
		assertion: `by the old depth: got unmatched`,
	},
	{
		name: "leading-wildcard-drops-dead-letters", guarantee: "G6",
		edits: []edit{{"router/common/model/policy.go", `&& !Match(rule.Pattern, address)`, `&& !BeginsWithWildcard(address)`}},
		pkg:   "./router/common/model", test: "TestG06LeadingWildcardFindsTheDeadLetterAddressOfAnyRule",
		assertion: `got the dead-letter address ""`,
	},
	{
		name: "late-cursor-started", guarantee: "G2",
		edits: []edit{{"waypoint/internal/leader/control.go", `number != expected || `, ``}},
		pkg:   "./test/sim", test: "TestG02LateCursorDoesNotCapturePublishes",
		assertion: `after the late request: got stored`,
	},
	{
		name: "stream-window-dropped", guarantee: "G4",
		edits: []edit{
			{"waypoint/internal/leader/ingest/publish.go", `case item.StreamSeq < stream.next:`,
				`case item.StreamSeq < stream.next && item.Canceled:`},
			{"waypoint/internal/leader/ingest/publish.go", `stream.next++`, `stream.next = max(stream.next, item.StreamSeq+1)`},
			{"waypoint/internal/shard/apply_streams.go", `	case p.Number <= s.last:
		return PublishResult{Status: StatusRepeated}
	case p.Number != s.last+1:`, `	case p.Number > s.last+1:`},
			{"waypoint/internal/shard/apply_streams.go", `s.last = p.Number`, `s.last = max(s.last, p.Number)`},
		},
		pkg: "./waypoint/internal/leader", test: "TestG04StreamStoresOnceInOrderAcrossALeaderChange",
		assertion: `r1 received\s+ack through 4\s+want\s+ack through 3`,
	},
	{
		name: "delivery-mark-dropped", guarantee: "G4",
		edits: []edit{{"waypoint/internal/dispatch/entry.go", `e.Redelivered = h.MaybeSeen`, ``}},
		pkg:   "./waypoint/internal/leader", test: "TestG04Scripts",
		assertion: scriptDiffers("g04_leader_change_is_invisible"),
	},
	{
		name: "stale-copy-not-marked", guarantee: "G4",
		edits: []edit{{"router/internal/clients/durable.go", `m.Stale = d.server.staleDetector.mayBeStale(m.ArrivedAt, time.Now())`, ``}},
		pkg:   "./router/internal/clients", test: "TestG04DeliveryThatWaitedThroughAFreezeIsMarked",
		assertion: `want a redelivery`,
	},
	{
		name: "priority-mark-not-inherited", guarantee: "G4",
		edits: []edit{{"waypoint/internal/leader/marks.go", `max(s.all, s.byPriority.At(m.Priority))`, `s.all`}},
		pkg:   "./waypoint/internal/leader", test: "TestG04FailoverFlagsUrgentMessagesButNotTheBacklog",
		assertion: `want the urgent message, flagged`,
	},
	{
		name: "priority-mark-covers-the-backlog", guarantee: "G4",
		edits: []edit{{"waypoint/internal/leader/marks.go", `if c.core.IsPrioritized() {`, `if false {`}},
		pkg:   "./waypoint/internal/leader", test: "TestG04FailoverFlagsUrgentMessagesButNotTheBacklog",
		assertion: `was only overtaken`,
	},
	{
		name: "router-death-not-counted", guarantee: "G4",
		edits: []edit{{"waypoint/internal/leader/marks.go", `through = c.maybeSeen`, `through = 0`}},
		pkg:   "./waypoint/internal/leader", test: "TestG04RouterDeathRaisesDeliveryCount",
		assertion: `delivery counts \[0 0\], want \[1 1\]`,
	},
	{
		name: "lost-exclusive-link-stays-in-flight", guarantee: "G6",
		edits: []edit{{"waypoint/internal/leader/holders.go", `t.removeUnlinkedExclusive(s)`, ``}},
		pkg:   "./waypoint/internal/leader", test: "TestG06DeliveriesOfALostExclusiveLinkCountTowardTheLimit",
		assertion: `3 messages, 3 in flight; want 2 and 0`,
	},
	{
		name: "gap-after-edge-failover-claims-to-be-exact", guarantee: "G6",
		edits: []edit{{"waypoint/internal/storeclient/notify.go", `st.Gap.MayCountReceived = s.req.Reattach`, ``}},
		pkg:   "./waypoint/internal/storeclient", test: "TestG06GapAfterAnEdgeFailoverIsAnUpperBound",
		assertion: `upper-bound is false, want true`,
	},
	{
		name: "prefetch-counted-as-failure", guarantee: "G6",
		edits: []edit{{"waypoint/internal/leader/outcomes.go", `failed && o.Flags&rpc.FlagUncounted == 0`, `failed`}},
		pkg:   "./waypoint/internal/leader", test: "TestG06OnlyCountedFailuresReachMaxDeliveries",
		assertion: `want only the poison message dropped`,
	},
	{
		name: "shutdown-counted-as-failure", guarantee: "G6",
		edits: []edit{{"router/internal/clients/durable.go", `if !how.Local && d.edge == nil`, `if d.edge == nil`}},
		pkg:   "./router/internal/clients", test: "TestG06LinkEndFailsOnlyTheOldestDelivery",
		assertion: `outcomes \[1 abandoned 2 <nil>\], want \[\]`,
	},
	{
		name: "oversized-message-rejected", guarantee: "G1",
		edits: []edit{{"router/internal/clients/durable_oversized.go", `d.sub.Oversized(m.Handle, size, limit)`, `d.sub.Outcome(m.Handle, amqp.Rejected{})`}},
		pkg:   "./router/internal/clients", test: "TestG01OversizedMessageIsReturnedToTheQueue",
		assertion: `want the message returned`,
	},
	{
		name: "dedup-key-not-stored", guarantee: "G4",
		edits: []edit{{"waypoint/internal/shard/apply_streams.go", `	if p.Key != nil {
		ac.recordDedupKey(k.feed, p.Key, k.page)
	}
`, ``}},
		pkg: "./waypoint/internal/leader", test: "TestG04DuplicateIsStoredOnce",
		assertion: `ack through 3 refused 3\(canceled\)`,
	},
	{
		name: "refused-but-delivered", guarantee: "G6",
		edits: []edit{{"router/internal/forward/publisher/route.go", `m.Refuse(delivery.Rejected, admission.Err, b)`, `r.distribute(m, b)`}},
		pkg:   "./router/internal/forward", test: "TestG06RejectedPublishIsNotDelivered",
		assertion: `want only the message that was not rejected`,
	},
	{
		name: "path-switched-without-flush", guarantee: "G3",
		edits: []edit{{"router/internal/forward/multicast/switch.go", `case old.text == "" || old.text == current.text:`, `case current.text != "":`}},
		pkg:   "./router/internal/peering", test: "TestG03OrderIsKeptWhenAShorterRouteAppears",
		assertion: `out of order, want`,
	},
	{
		name: "handover-overtakes-packets", guarantee: "G3",
		edits: []edit{{"router/internal/peering/handover.go", `p.packets.SetPaused(p.out == x && !x.detached)`, ``}},
		pkg:   "./router/internal/peering", test: "TestConnectionsAvoidAFlappingLink",
		assertion: `lost, repeated or reordered`,
	},
	{
		name: "stream-ignores-its-route", guarantee: "G18",
		edits: []edit{{"router/internal/tunnel/stream.go", `Route: route}`, `Route: nil}`}},
		pkg:   "./router/internal/peering", test: "TestG03ConnectionsMoveToTheCheapestPath",
		assertion: `the routers have converged|every connection takes its cheapest path`,
	},
	{
		name: "late-copies-delivered", guarantee: "G3",
		edits: []edit{{"router/internal/forward/multicast/transit.go", `t.epoch.incarnation == guard.newest.incarnation`, `t.epoch.incarnation == ""`}},
		pkg:   "./router/internal/peering", test: "TestG03OldRouteTimesOut",
		assertion: `arrived out of order`,
	},
	{
		name: "drain-closes-all-at-once", guarantee: "G12",
		edits: []edit{{"router/internal/clients/drain.go", `time.Duration(turns)*gap`, `time.Duration(turns)*gap*0`}},
		pkg:   "./router/internal/clients", test: "TestG12DrainClosesConnectionsGradually",
		assertion: `21 clients were closed after`,
	},
	{
		name: "drain-ignores-replies", guarantee: "G12",
		edits: []edit{{"router/internal/clients/drain_work.go", `if !w.isEdge && w.calls.OwesReplies() {`, `if w.isEdge && w.calls.OwesReplies() {`}},
		pkg:   "./router/internal/clients", test: "TestG12DrainWaitsForReplies",
		assertion: `node a has \d connections, want 2`,
	},
	{
		name: "stop-keeps-holders", guarantee: "G12",
		edits: []edit{{"waypoint/internal/leader/leader.go", `holders.removeUnused(0)`, `holders.removeUnused(holderLinger)`}},
		pkg:   "./waypoint/internal/leader", test: "TestG12PlannedStopKeepsTheOrderOfAQueue",
		assertion: `b received`,
	},
	{
		name: "every-route-used", guarantee: "G5",
		edits: []edit{{"router/internal/mesh/table.go", `			t.branch(root, tree, i).Recipient = true
`, `			t.branch(root, tree, i).Recipient = true
			for _, e := range t.edges[t.self] {
				if via := t.branch(root, tree, e.to); e.to != i && len(via.Next) == 0 {
					via.Next = append(via.Next, Branch{Router: name, Recipient: true})
				}
			}
`}},
		pkg: "./router/internal/peering", test: "TestG05RedundantPathsNeverDuplicate",
		assertion: `node \d got ".*" \d+ times`,
	},
	{
		name: "connections-have-no-user", guarantee: "G15",
		edits: []edit{{"router/internal/clients/limits.go", `srv.ledger.Account(naming.UserOf(c))`, `srv.ledger.Account(naming.UserOf(c)[:0])`}},
		pkg:   "./router/internal/clients", test: "TestG15OneUserLeavesRoomForAnother",
		assertion: `bob got only 0 links`,
	},
	{
		name: "links-not-limited", guarantee: "G7",
		edits: []edit{{"router/internal/clients/accounts.go", `uint64(srv.cfg.MaxLinks)`, `1 << 62`}},
		pkg:   "./router/internal/clients", test: "TestG07LinksAreCapped",
		assertion: `link over the limit: got <nil>`,
	},
	{
		name: "buffer-slots-not-charged", guarantee: "G7",
		edits: []edit{{"router/internal/forward/buffer/buffer.go",
			`ChargeSlots(int64(slots-cap(q.copies)) *`, `ChargeSlots(0 *`}},
		pkg: "./router/internal/forward", test: "TestG07StalledSubscribersStayWithinTheMemoryBound",
		assertion: `the heap grew by \d+ bytes`,
	},
	{
		name: "direct-needs-a-quorum", guarantee: "G9",
		edits: []edit{{"waypoint/internal/storeclient/client.go", `if l.currentMode() != partitioned {`, `if l.currentMode() != leased {`}},
		pkg:   "./test/e2e/failover", test: "TestG09DirectStaysDirect",
		assertion: `\d+ settled messages have arrived, \d+ before`,
	},
	{
		name: "stream-not-validated", guarantee: "G15",
		edits: []edit{{"router/internal/forward/publisher/publisher.go", `link.CheckStreams()`, ``}},
		pkg:   "./router/internal/clients", test: "TestG15SectionsCannotBeForged",
		assertion: `the forged message was not refused`,
	},
	{
		name: "message-not-validated", guarantee: "G11",
		edits: []edit{{"router/internal/forward/publisher/publisher.go", `} else if !checkedBySender {`, `} else if checkedBySender {`}},
		pkg:   "./router/internal/forward", test: "TestG11MalformedMessagesAreRejectedAndTheLinkStaysOpen",
		assertion: `truncated body: got {Error:<nil>}`,
	},
	{
		name: "hung-consumer-stays-active", guarantee: "G08",
		edits: []edit{{"waypoint/internal/leader/outcomes.go", `if overdue && c.shared {`, `if overdue && false {`}},
		pkg:   "./waypoint/internal/leader", test: "TestScripts",
		assertion: scriptDiffers("ack_timeout_replaces_the_active_consumer"),
	},
	{
		name: "groups-overtake-a-failure", guarantee: "G03",
		edits: []edit{{"waypoint/internal/dispatch/filing.go", `if g.awaitsOutcomes() {`, `if false {`}},
		pkg:   "./waypoint/internal/leader", test: "TestG03MessageGroupsKeepOrder",
		assertion: `out of order with message`,
	},
	{
		name: "costly-publisher-keeps-its-turn", guarantee: "G15",
		edits: []edit{{"waypoint/internal/leader/work/work.go", `t.work[publisher] >= maxTurn`, `false`}},
		pkg:   "./waypoint/internal/leader", test: "TestG15CostlyPublisherWaitsItsTurn",
		assertion: `alice waited for 50 costly messages`,
	},
	{
		name: "queues-are-charged-to-no-user", guarantee: "G15",
		edits: []edit{{"waypoint/internal/meta/queues.go", `c.Creator = user`, `c.Creator = ""`}},
		pkg:   "./waypoint/internal/meta", test: "TestG15QueuesCountAgainstTheirCreator",
		assertion: `bob opens bob/1`,
	},
	{
		name: "link-close-deletes-the-backlog", guarantee: "G19",
		edits: []edit{{"waypoint/internal/meta/links.go", `case in.OnlyClosed && ls.keepsBacklogs():`, `case false:`}},
		pkg:   "./test/system", test: "TestG19LinksAbandonNoBacklog",
		assertion: `which closes its link, has found no backlog`,
	},
	{
		name: "link-durability-ends-with-session", guarantee: "G19",
		edits: []edit{{"waypoint/internal/meta/links_lifetime.go", `case !isOnlyDurable(t) || !ls.keepsBacklogs():`, `case true:`}},
		pkg:   "./test/system", test: "TestG19LinksAbandonNoBacklog",
		assertion: `at its default, has found no backlog`,
	},
	{
		name: "link-of-a-worker-copies-its-queue", guarantee: "G19",
		edits: []edit{{"waypoint/internal/meta/links_lifetime.go", `!asksForTopic && ls.machine.isQueue(in.Address)`, `!asksForTopic && false`}},
		pkg:   "./cmd/posthouse/internal/node", test: "TestG19DurableSourceConsumesAQueue",
		assertion: `has a subscription of its own`,
	},
	{
		name: "link-keeps-a-dropped-selector", guarantee: "G19",
		edits: []edit{{"waypoint/internal/meta/links.go", `s.Selector != "" && !isSetByOperator`, `s.Selector != "" && !isSetByOperator && false`}},
		pkg:   "./test/system", test: "TestG19LinksAbandonNoBacklog",
		assertion: `without its selector, was not refused`,
	},
	{
		name: "link-filter-is-ignored", guarantee: "G19",
		edits: []edit{{"router/internal/clients/attach_terminus.go", `case mayStart && f.Descriptor == filterStreamOffset:`, `case mayStart:`}},
		pkg:   "./test/system", test: "TestG19LinksAbandonNoBacklog",
		assertion: `with an unknown filter, was not refused`,
	},
	{
		name: "link-of-a-new-login-starts-empty", guarantee: "G19",
		edits: []edit{{"waypoint/internal/meta/handover.go", `owner == auth.Anonymous || isRemoved {`, `owner == auth.Anonymous && !isRemoved && false {`}},
		pkg:   "./test/system", test: "TestG19LinksAbandonNoBacklog",
		assertion: `has had another login, was not refused`,
	},
	{
		name: "unsubscribe-races-with-attach", guarantee: "G02",
		edits: []edit{{"waypoint/internal/meta/links.go", "o.Gen = s.Gen\n\t\to.Unused = true", `o.Gen = 0`}},
		pkg:   "./waypoint/internal/meta", test: "TestG02AttachWinsAgainstRemovalAsUnused",
		assertion: `resource-locked`,
	},
	{
		name: "relay-is-not-authorized", guarantee: "G13",
		edits: []edit{{"router/internal/forward/publisher/relay.go", `CheckSend(permissions, address); err != nil`,
			`CheckSend(permissions, address); false`}},
		pkg: "./test/e2e/auth", test: "TestG13EveryAMQPOperationChecksPermissions",
		assertion: `relay as site-stranger\d+: got <nil>, want amqp:unauthorized-access`,
	},
	{
		name: "unmerged-ranges", guarantee: "G14",
		edits: []edit{{"waypoint/internal/shard/spans_page.go", `if hasPrevious && previous.After`, `if false && hasPrevious && previous.After`}},
		pkg:   "./waypoint/internal/shard", test: "TestRangesMergeAcrossCauses",
		assertion: `is not merged with its predecessor`,
	},
	{
		name: "old-message-pins-the-disk", guarantee: "G14",
		edits: []edit{{"waypoint/internal/leader/disk/trim.go", `Through: through}, remaining`, `Through: min(through, feed.Floor.Seq)}, remaining`}},
		pkg:   "./waypoint/internal/leader", test: "TestG14StoredBytesFollowTheBacklog",
		assertion: `messages are stored for a backlog of`,
	},
	{
		name: "new-leader-forgets-to-trim", guarantee: "G14",
		edits: []edit{{"waypoint/internal/leader/disk/trim.go", `cfg.Machine.NonEmptyFeedIDs()`, `cfg.Machine.NonEmptyFeedIDs()[:0]`}},
		pkg:   "./waypoint/internal/leader", test: "TestG14NewLeaderTrimsWhatItsPredecessorLeft",
		assertion: `the new leader still stores`,
	},
	{
		name: "refusal-overtakes-its-interruption", guarantee: "G4",
		edits: []edit{{"waypoint/internal/leader/links.go", `lm.refusals = append(lm.refusals, r)`, `lm.endRefused(r)`}},
		pkg:   "./waypoint/internal/leader", test: "TestG04RefusedLinkInterruptsItsDeliveries",
		assertion: `want one with a higher count`,
	},
	{
		name: "every-refusal-interrupts", guarantee: "G15",
		edits: []edit{{"waypoint/internal/leader/links.go", `h.interrupted = true`, ``}},
		pkg:   "./waypoint/internal/leader", test: "TestG15RefusedAttachesInterruptOnlyOnce",
		assertion: `got 3 interruptions`,
	},
	{
		name: "refusal-waits-for-an-empty-batch", guarantee: "G14",
		edits: []edit{{"waypoint/internal/leader/state.go", `s.links.refusalsApplied()`, ``}},
		pkg:   "./waypoint/internal/leader", test: "TestG15RefusedAttachesInterruptOnlyOnce",
		assertion: `has not ended link 2`,
	},
	{
		name: "partition-loss-has-an-old-total", guarantee: "G6",
		edits: []edit{{"waypoint/internal/storeclient/gap.go", `r.Messages == 0 || carriesLoss`, `r.Messages == 0`}},
		pkg:   "./waypoint/internal/storeclient", test: "TestG06LinkReportsEachDropOnce",
		assertion: `want 2 of 30`,
	},
	{
		name: "unseen-gap-stays-in-the-total", guarantee: "G06",
		edits: []edit{{"waypoint/internal/storeclient/gap.go", `d.gap.total.isUnseen = true`, ``}},
		pkg:   "./waypoint/internal/storeclient", test: "TestG06LinkReportsEachDropOnce",
		assertion: `want 8 of 38`,
	},
	{
		name: "omitted-gap-is-acknowledged", guarantee: "G06",
		edits: []edit{{"waypoint/internal/storeclient/gap.go", `s.leader.omittedGaps = append(s.leader.omittedGaps, notice)`, `_ = notice`}},
		pkg:   "./test/e2e/durable", test: "TestG06GapReportWaitsForAMessageThatHasRoom",
		assertion: `the small message reports`,
	},
	{
		name: "old-shortage-erases-kept-messages", guarantee: "G17",
		edits: []edit{{"waypoint/disk_survey.go", `l.drops.Store(nil)`, ``}},
		pkg:   "./waypoint", test: "TestG17ReplicaThatLeavesKeepsNoResultOfAShortage",
		assertion: `the allowance for dropped messages remains`,
	},
	{
		name: "outcomes-survive-a-seek", guarantee: "G4",
		edits: []edit{{"waypoint/internal/shard/seek.go", `if x.Delivered != 0 {`, `if false {`}},
		pkg:   "./waypoint/internal/leader", test: "TestG04SeekReplaysDeliveriesAndIgnoresOldOutcomes",
		assertion: `want messages 2 to 5 in both`,
	},
	{
		name: "dead-letter-key-ignores-seeks", guarantee: "G1",
		edits: []edit{{"waypoint/internal/leader/move/job.go", `j.Cursor.Sub, j.Seeks, m.Seq`, `j.Cursor.Sub, m.Seq`}},
		pkg:   "./waypoint/internal/leader", test: "TestMessageCanBecomeADeadLetterAgainAfterASeek",
		assertion: `dead letters:`,
	},
	{
		name: "seek-resets-the-losses", guarantee: "G6",
		edits: []edit{{"waypoint/internal/shard/seek.go", `c.seeks.setEarlierLosses(losses)`, ``}},
		pkg:   "./waypoint/internal/shard", test: "TestG06SeekKeepsTheLossesFromLevel3",
		assertion: `level 3: dropped 0/0B`,
	},
	{
		name: "seek-skips-silently", guarantee: "G6",
		edits: []edit{{"waypoint/internal/shard/seek.go", `c.gap.add(ac.result.Index, c.feed.id, r, cause)`, ``}},
		pkg:   "./waypoint/internal/leader", test: "TestG06SeekForwardReportsTheSkippedMessages",
		assertion: `gap 5 suspended:2 seek:3`,
	},
	{
		name: "returned-messages-stay-exempt", guarantee: "G6",
		edits: []edit{{"waypoint/internal/leader/limiter/exempt.go", `r.exempted[cur.Sub] = struct{}{}`, ``}},
		pkg:   "./waypoint/internal/leader", test: "TestG06BacklogsObeyTheirLimitsInRandomRuns",
		assertion: `above its limits`,
	},
	{
		name: "purge-reports-an-exact-gap", guarantee: "G6",
		edits: []edit{{"router/common/model/gap.go", `case CauseInFlight, CauseOperator, CauseSeek:`, `case CauseInFlight, CauseSeek:`}},
		pkg:   "./test/e2e/client", test: "TestG06GapThatCountsADeliveryIsAnUpperBound",
		assertion: `the gap is "5 messages lost`,
	},
	{
		name: "transaction-commits-after-its-abort", guarantee: "G1",
		edits: []edit{{"waypoint/internal/shard/transactions.go", ` && id.Number > s.fence`, ``}},
		pkg:   "./waypoint/internal/leader", test: "TestDeciderKeepsItsAnswer",
		assertion: `got "ack through \d+", want refusal`,
	},
	{
		name: "prepared-messages-are-not-locked", guarantee: "G5",
		edits: []edit{{"waypoint/internal/leader/ingest/transactions.go", `		s.Lock(p.Transaction.Settlements)
`, ``}},
		pkg: "./waypoint/internal/leader", test: "TestPreparedMessagesAreLocked",
		assertion: `were delivered past the lock`,
	},
	{
		name: "old-outcomes-survive-a-restore", guarantee: "G1",
		edits: []edit{{"waypoint/internal/storeclient/open.go", `return a.recovery == id`, `return true`}},
		pkg:   "./test/sim", test: "TestG01RouterOutlivesRestore",
		assertion: `the end of a link`,
	},
	{
		name: "recovered-backlog-looks-new", guarantee: "G4",
		edits: []edit{{"waypoint/internal/shard/recover.go", `c.highWaterMark = max(c.highWaterMark, c.feed.head.Seq)`, ``}},
		pkg:   "./test/sim", test: "TestG04RecoveryOfSkewedGroupsKeepsStoredMessages",
		assertion: `delivery \d+ of \d+: .*Redelivered:false`,
	},
	{
		name: "participant-aborts-without-asking", guarantee: "G1",
		edits: []edit{{"waypoint/internal/leader/ingest/transactions.go", `Commit: resp.Committed}`, `Commit: false}`}},
		pkg:   "./waypoint/internal/leader", test: "TestAbandonedPartAsksItsDecider",
		assertion: `the backlogs are`,
	},
	{
		name: "monitors-can-operate", guarantee: "G13",
		edits: []edit{{"cmd/posthouse/internal/httpapi/auth.go", `c.permissions.Level >= level`, `c.permissions.Level+1 >= level`}},
		pkg:   "./test/e2e/auth", test: "TestG13EveryAPIOperationChecksTheCallersRole",
		assertion: `DELETE /v1/subscriptions/\{name\} as a monitor: status 404`,
	},
	{
		name: "routers-are-administrators", guarantee: "G13",
		edits: []edit{{"waypoint/grants.go", `ok && query.Op == QueryPing`, `!ok || query.Op == QueryPing`}},
		pkg:   "./test/e2e/auth", test: "TestG13CompromisedEdgeCannotExceedItsGrant",
		assertion: `delete a subscription: got <nil>, want a denial`,
	},
	{
		name: "removed-member-stays-trusted", guarantee: "G13",
		edits: []edit{{"router/common/auth/members.go", `case g.Removed(router):`, `case false:`}},
		pkg:   "./router/common/auth", test: "TestG13TrustFollowsTheMembers",
		assertion: `wrong trust`,
	},
	{
		name: "removed-member-outranks-its-removal", guarantee: "G13",
		edits: []edit{{"router/common/auth/members.go", `case m.hasRemovedSourceOf(held) && `, `case false && `}},
		pkg:   "./router/common/auth", test: "TestG13RemovalOutranksTheRemovedMember",
		assertion: `wrong list`,
	},
	{
		name: "publisher-pays-for-a-stalled-subscriber", guarantee: "G15",
		edits: []edit{{"router/endpoint/message_hold.go", `m.budget != nil && m.budget != b`, `false`}},
		pkg:   "./router/endpoint", test: "TestG15MessageIsChargedToThoseWhoHoldIt",
		assertion: `queued for three links`,
	},
	{
		name: "removed-member-poses-as-another", guarantee: "G13",
		edits: []edit{{"cmd/posthouse/internal/node/tls.go", `if slices.Contains(names, name) {`, `if slices.Contains(names, name) || true {`}},
		pkg:   "./test/e2e/auth", test: "TestG13TrustFollowsTheMemberList",
		assertion: `Raft port, a as c`,
	},
	{
		name: "forbidden-overflow-is-replaced", guarantee: "G11",
		edits: []edit{{"waypoint/internal/meta/links.go", `len(refused) > 0 {`, `len(refused) > 1 {`}},
		pkg:   "./waypoint/internal/meta", test: "TestG11ForbiddenOverflowModeIsRefused",
		assertion: `want a refusal with`,
	},
	{
		name: "logins-share-one-line", guarantee: "G15",
		edits: []edit{{"router/common/auth/delay.go", `slots.Acquire(l.ctx, l.knownName())`, `slots.Acquire(l.ctx, "")`}},
		pkg:   "./router/common/auth", test: "TestG15FailuresLockNoOneOut",
		assertion: `alice's login`,
	},
	{
		name: "all-handshakes-begin-at-once", guarantee: "G15",
		edits: []edit{{"cmd/posthouse/internal/node/accept_queue.go", `q.busy.Load() >= maxBusy`, `false`}},
		pkg:   "./cmd/posthouse/internal/node", test: "TestG15OnlyBusySocketsSlowTheListener",
		assertion: `begins another handshake`,
	},
	{
		name: "overloaded-listener-stops", guarantee: "G15",
		edits: []edit{{"cmd/posthouse/internal/node/accept_queue.go", `q.steps.Load() < stepsPerHandshake`, `true`}},
		pkg:   "./cmd/posthouse/internal/node", test: "TestG15BurstOfPasswordsDoesNotStopTheListener",
		assertion: `handshakes began during`,
	},
	{
		name: "seeks-stop-publishes", guarantee: "G15",
		edits: []edit{{"waypoint/internal/leader/seek.go", `s.mustYield && publishesWait`, `false`}},
		pkg:   "./waypoint/internal/leader", test: "TestG15SeeksTakeTurnsWithPublishes",
		assertion: `alice's publish waited`,
	},
	{
		name: "short-disk-limits-nothing", guarantee: "G15",
		edits: []edit{{"waypoint/internal/leader/disk/limits.go", `DiskLimit = diskLimitFor(cur.Backlog)`, `DiskLimit = 1 << 60`}},
		pkg:   "./waypoint/internal/leader", test: "TestG15LowDiskSpaceLimitsBacklogs",
		assertion: `the large backlog has dropped`,
	},
	{
		name: "system-built-in-limits", guarantee: "G19",
		edits: []edit{{"waypoint/internal/meta/machine.go", `m.policy = policy.WithoutBuiltinSizes()`, `m.policy = policy.WithBuiltinSizes()`}},
		pkg:   systemPkg, test: "TestG06RetentionIsExact",
		assertion: `has a limit or mode that no one has chosen`,
	},
	{
		name: "stopped-backlog-drops", guarantee: "G19",
		edits: []edit{{"router/common/model/limits.go", `cmp.Or(l.Overflow, OverflowReject)`, `cmp.Or(l.Overflow, OverflowDropOldest)`}},
		pkg:   "./test/sim", test: "TestG19ForgottenSubscriptionStopsOnlyItsOwnAddress",
		assertion: `forgotten has not stopped`,
	},
	{
		name: "any-router-can-lead-meta", guarantee: "G13",
		edits: []edit{{"router/internal/peering/control_receive.go", `c.Serve != nil && trusted`, `c.Serve != nil`}},
		pkg:   "./test/e2e/auth", test: "TestG13CompromisedRouterCannotExceedItsGrant",
		assertion: `no response from the leader: \$waypoint/meta`,
	},
	{
		name: "system-one-short-disk-erases-drops", guarantee: "G17",
		edits: []edit{{
			"waypoint/drop_allowance.go", `	return quorumValue(disks, unknown,`,
			`for _, r := range disks { if r.DiskTotal > 0 { unknown = min(unknown, room(r)) } }; return unknown; return quorumValue(disks, unknown,`,
		}},
		pkg: systemPkg, test: systemTest,
		assertion: `has not kept it after a drop|has erased kept messages`,
	},
	{
		name: "system-bundle-begins-again-with-new-credit", guarantee: "G05",
		edits: []edit{{"router/internal/forward/subscriber/bundle.go", `messages := payloads[c.Sent:][:c.Messages]`, `messages := payloads[:c.Messages]`}},
		pkg:   systemPkg, test: systemTest,
		assertion: `has got the presettled message`,
	},
	{
		name: "system-binding-replaces-the-others", guarantee: "G02",
		edits: []edit{{"router/common/model/exchange.go", `if element != "" && !IsUnbound(element) {`, `if element == "" && false {`}},
		pkg:   systemPkg, test: systemTest,
		assertion: `G1: |G16: a message was refused|-bound\.\d+ does not get a new message.*/\$unbound `,
	},
	{
		name: "system-exclusive-queue-outlives-its-connection", guarantee: "G07",
		edits: []edit{{"router/internal/clients/conn.go", `h.management.Close()`, ``}},
		pkg:   systemPkg, test: systemTest,
		assertion: `the exclusive queue has outlived its connection`,
	},
	{
		name: "system-bound-queue-expires-with-messages", guarantee: "G01",
		edits: []edit{{"waypoint/internal/meta/bound.go", `return !isRequested && !isFromOwnRule`, `return isRequested && isFromOwnRule`}},
		pkg:   systemPkg, test: systemTest,
		assertion: `has expired with an accepted message`,
	},
	{
		name: "system-bound-queue-ignores-its-own-expiry", guarantee: "G06",
		edits: []edit{{"waypoint/internal/meta/bound.go", `return !isRequested && !isFromOwnRule`, `return !isRequested || isFromOwnRule`}},
		pkg:   systemPkg, test: systemTest,
		assertion: `has not expired`,
	},
	{
		name: "system-bound-queue-rejects-by-default", guarantee: "G06",
		edits: []edit{{"waypoint/internal/meta/limits.go", `case r.bound:`, `case r.bound && false:`}},
		pkg:   systemPkg, test: systemTest,
		assertion: `has the overflow mode`,
	},
	{
		name: "system-binding-detaches-early-worker", guarantee: "G16",
		edits: []edit{{"router/internal/clients/durable.go", `err != nil && err.Condition == store.CondQueueBound`, `false`}},
		pkg:   systemPkg, test: systemTest,
		assertion: `early worker of .* got no message`,
	},
	{
		name: "system-departed-client-takes-over", guarantee: "G16",
		edits: []edit{{"waypoint/internal/meta/takeover.go", `return in.MayDisplace == attachID(s.ID, s.Gen)`, `return true`}},
		pkg:   systemPkg, test: systemTest,
		assertion: `was stolen`,
	},
	{
		name: "dead-subscribers-release-messages", guarantee: "G08",
		edits: []edit{{"router/internal/forward/multicast/paths.go", `p.network.IsPresumedDead(node)`, `node == ""`}},
		pkg:   "./router/internal/peering", test: "TestG08MessagesForADeadPeerAreAcceptedWithinThreeSeconds",
		assertion: `want accepted`,
	},
	{
		name: "silent-dead-subscribers-get-grace", guarantee: "G08",
		edits: []edit{{"router/internal/peering/peers.go", `if n.fellSilent.Load() {`, `if false {`}},
		pkg:   "./router/internal/peering", test: "TestG08MessagesForASilentPeerAreAcceptedWithinThreeSeconds",
		assertion: `want accepted`,
	},
	{
		name: "system-dead-subscribers-release", guarantee: "G08",
		edits: []edit{{"router/internal/forward/multicast/paths.go", `p.network.IsPresumedDead(node)`, `node == ""`}},
		pkg:   systemPkg, test: systemTest,
		assertion: `refused without a valid reason`,
	},
	{
		name: "checksum-ignores-the-place", guarantee: "G18",
		edits: []edit{{"storage/smallfile.go", `crc32.Update(uint32(p), castagnoli, b)`, `crc32.Update(0, castagnoli, b)`}},
		pkg:   "./storage", test: "TestG18MisplacedAndStaleSegmentsAreDetected",
		assertion: `want it in the first only`,
	},
	{
		name: "replica-that-differs-leads", guarantee: "G18",
		edits: []edit{{"raft/balance.go", `g.id, node) && !differs`, `g.id, node) && (!differs || true)`}},
		pkg:   "./test/system", test: "TestG18EachFaultRaisesItsConditionAndEachRepairClearsIt",
		assertion: `is led by "c"`,
	},
	{
		name: "system-replicas-apply-differently", guarantee: "G18",
		edits: []edit{{
			"raft/fsm.go", `f.batch.Set(rosterKey, l.Data)`,
			`f.batch.Set(rosterKey, l.Data); f.batch.Set([]byte{0, 9}, []byte(f.group.node.Name()))`,
		}},
		pkg: systemPkg, test: systemTest,
		assertion: `is not that of a majority`,
	},
	{
		name: "system-edge-rejects-a-new-address", guarantee: "G16",
		edits: []edit{
			{"router/internal/forward/publisher/outage.go", `return isDisconnectedEdge && waitsForRecovery(m)`, `return isDisconnectedEdge && false`},
			{"router/internal/forward/publisher/outage.go", `return result.Kind == delivery.Rejected && waitsForRecovery(m)`, `return false`},
		},
		pkg: systemPkg, test: systemTest,
		assertion: `refused without a valid reason\n.*this edge is disconnected`,
	},
	{
		name: "system-unknown-commit-ends-links", guarantee: "G16",
		edits: []edit{{
			"router/internal/txn/commit.go", `c.manager.publishers.CloseForOutage(k.link.Conn(), err)`,
			`for _, r := range t.retirements { r.Link.ForceDetach(err) }; k.link.ForceDetach(err)`,
		}},
		pkg: systemPkg, test: systemTest,
		assertion: `was ended: amqp:link:detach-forced`,
	},
	{
		name: "system-dead-letters-ignore-permissions", guarantee: "G13",
		edits: []edit{{"waypoint/deadletters.go", `return move.ErrDenied`, `_ = move.ErrDenied`}},
		pkg:   systemPkg, test: systemTest,
		assertion: `has got a message that was published after`,
	},
	{
		name: "system-edit-forgets-deduplication-keys", guarantee: "G05",
		edits: []edit{{"waypoint/internal/shard/rebind.go", `t.shareKeys(old.keys)`, ``}},
		pkg:   systemPkg, test: "TestG05EditsKeepDeduplicationKeys",
		assertion: `has stored a message twice`,
	},
	{
		name: "disk-forecast-believes-a-burst", guarantee: "G19",
		edits: []edit{{"waypoint/disk_forecast.go", `slices.Min(t.rates[:])`, `slices.Max(t.rates[:])`}},
		pkg:   systemPkg, test: "TestG19StatusForecastsTheDiskAndNamesTheBacklog",
		assertion: `a burst has raised`,
	},
	{
		name: "system-status-ignores-broken-links", guarantee: "G18",
		edits: []edit{{"waypoint/cluster.go", `largestConnected(healthy, brokenLinks(g.Reports))`, `len(healthy)`}},
		pkg:   systemPkg, test: "TestG18StatusCountsOnlyMembersThatReachEachOther",
		assertion: `a member promises too much`,
	},
	{
		name: "pending-drops-are-delivered", guarantee: "G06",
		edits: []edit{{"waypoint/internal/leader/state.go", `s.pendingDrops.collectAttaches(b)`, ``}},
		pkg:   systemPkg, test: "TestG06PostponedDropsAreExact",
		assertion: `differs from the model`,
	},
	{
		name: "pending-drops-survive-a-request", guarantee: "G06",
		edits: []edit{{"waypoint/internal/leader/pending_drops.go", `subs = []uint64{req.GetSub()}`, ``}},
		pkg:   "./waypoint/internal/leader", test: "TestG06WhatAppliesPendingDrops",
		assertion: `seek: dropped`,
	},
	{
		name: "pending-drops-follow-the-new-limits", guarantee: "G06",
		edits: []edit{{"waypoint/internal/leader/pending_drops.go", `subs = append(subs, update.Sub)`, `_ = update`}},
		pkg:   "./waypoint/internal/leader", test: "TestG06WhatAppliesPendingDrops",
		assertion: `higher limit: dropped`,
	},
	{
		name: "retention-drops-the-whole-backlog", guarantee: "G06",
		edits: []edit{{limiterFile, `shard.Totals{Messages: need.Messages})`, `shard.Totals{Messages: backlog.Messages})`}},
		pkg:   systemPkg, test: retentionTest,
		assertion: `has dropped more messages than its limit requires`,
	},
	{
		name: "retention-drops-a-tenth-of-the-backlog", guarantee: "G06",
		edits: []edit{{limiterFile, `shard.Totals{Messages: need.Messages})`, `shard.Totals{Messages: max(need.Messages, backlog.Messages/10)})`}},
		pkg:   systemPkg, test: retentionTest,
		assertion: `has dropped more messages than its limit requires`,
	},
	{
		name: "retention-doubles-max-messages", guarantee: "G06",
		edits: []edit{{limiterFile, `	drop := (*eviction).dropOldest`, `need.Messages -= min(need.Messages, cur.Limits.MaxMessages); drop := (*eviction).dropOldest`}},
		pkg:   systemPkg, test: retentionTest,
		assertion: `exceeds max-messages, and may have only`,
	},
	{
		name: "retention-drop-oldest-drops-the-newest", guarantee: "G06",
		edits: []edit{{limiterFile, `drop := (*eviction).dropOldest`, `drop := (*eviction).dropNewest`}},
		pkg:   systemPkg, test: retentionTest,
		assertion: `has dropped a newer message`,
	},
	{
		name: "retention-expires-at-a-quarter-of-max-age", guarantee: "G06",
		edits: []edit{
			{"waypoint/internal/leader/limiter/expiry.go", `max(cur.Limits.MaxAge().Milliseconds(), 1)`, `max(cur.Limits.MaxAge().Milliseconds()/4, 1)`},
			{"waypoint/internal/shard/expiries.go", `max(c.limits.MaxAge().Milliseconds(), 1)`, `max(c.limits.MaxAge().Milliseconds()/4, 1)`},
		},
		pkg: systemPkg, test: retentionTest,
		assertion: `has dropped messages before its max-age`,
	},
	{
		name: "retention-gap-counts-a-run-as-one-message", guarantee: "G06",
		edits: []edit{{"router/internal/forward/subscriber/subscriber.go", `s.countUnsent(d, messages, cause)`, `s.countUnsent(d, 1, cause)`}},
		pkg:   systemPkg, test: retentionTest,
		assertion: `the messages and gaps of a subscriber at \w+ add up to`,
	},
}
