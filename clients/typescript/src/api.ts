// Generated from the OpenAPI document by `npm run generate`. Do not edit.

export interface paths {
    "/v1/streams/{stream}/events": {
        parameters: {
            query?: never;
            header?: never;
            path?: never;
            cookie?: never;
        };
        /**
         * Read a stream, or with `limit` a page of it
         * @description To follow a growing stream, read again from the last version that you saw plus one.
         */
        get: operations["readStream"];
        put?: never;
        /**
         * Append events to one stream atomically
         * @description A CloudEvent may also be sent in binary mode: its data as the body, of any type, and its attributes as headers (`ce-id`, `ce-source`, `ce-type`, `ce-specversion`, ...).
         */
        post: operations["appendToStream"];
        delete?: never;
        options?: never;
        head?: never;
        patch?: never;
        trace?: never;
    };
    "/v1/append": {
        parameters: {
            query?: never;
            header?: never;
            path?: never;
            cookie?: never;
        };
        get?: never;
        put?: never;
        /**
         * Append to several streams of one partition and move its marks, atomically
         * @description Streams are in one partition if their ids share a `{tag}`. The `subject` of a CloudEvent names its stream. A CloudEvent may also be sent in binary mode: its data as the body, of any type, and its attributes as headers (`ce-id`, `ce-source`, `ce-type`, `ce-specversion`, ...).
         */
        post: operations["append"];
        delete?: never;
        options?: never;
        head?: never;
        patch?: never;
        trace?: never;
    };
    "/v1/streams/{stream}/erase": {
        parameters: {
            query?: never;
            header?: never;
            path?: never;
            cookie?: never;
        };
        get?: never;
        put?: never;
        /**
         * Remove the data and metadata of a stream's events
         * @description The events keep their ids, types, versions and positions. If the cluster has a users file, this requires the role `delete` on the stream.
         */
        post: operations["eraseEvents"];
        delete?: never;
        options?: never;
        head?: never;
        patch?: never;
        trace?: never;
    };
    "/v1/streams/{stream}/truncate": {
        parameters: {
            query?: never;
            header?: never;
            path?: never;
            cookie?: never;
        };
        get?: never;
        put?: never;
        /**
         * Delete a stream's events below a version
         * @description The stream's versions continue. If the cluster has a users file, this requires the role `delete` on the stream.
         */
        post: operations["truncateStream"];
        delete?: never;
        options?: never;
        head?: never;
        patch?: never;
        trace?: never;
    };
    "/v1/streams/{stream}": {
        parameters: {
            query?: never;
            header?: never;
            path?: never;
            cookie?: never;
        };
        /** Read a stream's metadata without its events */
        get: operations["describeStream"];
        put?: never;
        post?: never;
        /**
         * Delete all events of a stream
         * @description Without `forever`, an append reopens the stream after its old version. If the cluster has a users file, this requires the role `delete` on the stream.
         */
        delete: operations["deleteStream"];
        options?: never;
        head?: never;
        patch?: never;
        trace?: never;
    };
    "/v1/append/batch": {
        parameters: {
            query?: never;
            header?: never;
            path?: never;
            cookie?: never;
        };
        get?: never;
        put?: never;
        /**
         * Make many independent appends, each to one stream
         * @description The batch is not atomic. Each append gets the outcome that `appendToStream` would have given it. Appends to one stream are decided in the order of the list.
         */
        post: operations["appendBatch"];
        delete?: never;
        options?: never;
        head?: never;
        patch?: never;
        trace?: never;
    };
    "/v1/partitions/{partition}/marks/{name}": {
        parameters: {
            query?: never;
            header?: never;
            path?: never;
            cookie?: never;
        };
        /** Read a mark */
        get: operations["readMark"];
        put?: never;
        post?: never;
        delete?: never;
        options?: never;
        head?: never;
        patch?: never;
        trace?: never;
    };
    "/v1/tags/{tag}/events": {
        parameters: {
            query?: never;
            header?: never;
            path?: never;
            cookie?: never;
        };
        /** Read the events of all streams with a `{tag}` by tag number, or with `limit` a page of them */
        get: operations["readTag"];
        put?: never;
        post?: never;
        delete?: never;
        options?: never;
        head?: never;
        patch?: never;
        trace?: never;
    };
    "/v1/events": {
        parameters: {
            query?: never;
            header?: never;
            path?: never;
            cookie?: never;
        };
        /**
         * Find the events that have all the labels, in timestamp order, among the streams that the caller may read
         * @description A page may have fewer events than `limit`, or none, and still have a next page.
         */
        get: operations["findEvents"];
        put?: never;
        post?: never;
        delete?: never;
        options?: never;
        head?: never;
        patch?: never;
        trace?: never;
    };
    "/v1/erasures": {
        parameters: {
            query?: never;
            header?: never;
            path?: never;
            cookie?: never;
        };
        get?: never;
        put?: never;
        /**
         * Remove the data, metadata and labels of all events that have all the labels
         * @description The streams are changed one at a time. After `outcome_unknown`, repeat the request. With a users file, this needs `read` on all streams and `delete` on those found, or both in a namespace.
         */
        post: operations["eraseByLabel"];
        delete?: never;
        options?: never;
        head?: never;
        patch?: never;
        trace?: never;
    };
    "/v1/log": {
        parameters: {
            query?: never;
            header?: never;
            path?: never;
            cookie?: never;
        };
        /**
         * Read a page of all partitions, merged so that every cause comes before its effects
         * @description Backward, it returns the newest events by timestamp. A page may have fewer events than `limit`, or none, without being the last.
         */
        get: operations["readLog"];
        put?: never;
        post?: never;
        delete?: never;
        options?: never;
        head?: never;
        patch?: never;
        trace?: never;
    };
    "/v1/streams/{stream}/timers": {
        parameters: {
            query?: never;
            header?: never;
            path?: never;
            cookie?: never;
        };
        /** List the pending timers of a stream. The stream need not have events */
        get: operations["listStreamTimers"];
        put?: never;
        post?: never;
        delete?: never;
        options?: never;
        head?: never;
        patch?: never;
        trace?: never;
    };
    "/v1/subscribe": {
        parameters: {
            query?: never;
            header?: never;
            path?: never;
            cookie?: never;
        };
        /**
         * Subscribe to events as they are committed
         * @description Subscribes to one stream, one tag, one partition or a stream prefix. Without any of these, it subscribes to all events.
         */
        get: operations["subscribe"];
        put?: never;
        post?: never;
        delete?: never;
        options?: never;
        head?: never;
        patch?: never;
        trace?: never;
    };
    "/v1/groups/{name}": {
        parameters: {
            query?: never;
            header?: never;
            path?: never;
            cookie?: never;
        };
        /**
         * Read a consumer group's progress in each partition, and its failures
         * @description If the cluster has a users file, this requires the role `ops`, or `consume` on the group.
         */
        get: operations["getGroup"];
        put?: never;
        post?: never;
        delete?: never;
        options?: never;
        head?: never;
        patch?: never;
        trace?: never;
    };
    "/v1/groups/{name}/wait": {
        parameters: {
            query?: never;
            header?: never;
            path?: never;
            cookie?: never;
        };
        get?: never;
        put?: never;
        /**
         * Wait until a consumer group has handled an append
         * @description The request changes nothing. If the cluster has a users file, this requires the role `ops`, or `consume` on the group.
         */
        post: operations["waitForGroup"];
        delete?: never;
        options?: never;
        head?: never;
        patch?: never;
        trace?: never;
    };
    "/v1/groups/{name}/members": {
        parameters: {
            query?: never;
            header?: never;
            path?: never;
            cookie?: never;
        };
        get?: never;
        put?: never;
        /**
         * Join a consumer group
         * @description The node runs a member for the caller, who fetches its batches and settles them. With a users file, this requires the role `consume` on the group, and `read` on its streams.
         */
        post: operations["joinGroup"];
        delete?: never;
        options?: never;
        head?: never;
        patch?: never;
        trace?: never;
    };
    "/v1/groups/{name}/members/{member}/fetch": {
        parameters: {
            query?: never;
            header?: never;
            path?: never;
            cookie?: never;
        };
        get?: never;
        put?: never;
        /**
         * Wait for a member's next batch
         * @description A repeated request returns the same batch until it is settled. If the cluster has a users file, only the user who joined may send this request.
         */
        post: operations["fetchBatch"];
        delete?: never;
        options?: never;
        head?: never;
        patch?: never;
        trace?: never;
    };
    "/v1/groups/{name}/members/{member}/ack": {
        parameters: {
            query?: never;
            header?: never;
            path?: never;
            cookie?: never;
        };
        get?: never;
        put?: never;
        /**
         * Acknowledge the events of a batch
         * @description If the cluster has a users file, only the user who joined may send this request.
         */
        post: operations["acknowledgeBatch"];
        delete?: never;
        options?: never;
        head?: never;
        patch?: never;
        trace?: never;
    };
    "/v1/groups/{name}/members/{member}/retry": {
        parameters: {
            query?: never;
            header?: never;
            path?: never;
            cookie?: never;
        };
        get?: never;
        put?: never;
        /**
         * Report a failure, so that the events are delivered again after a delay
         * @description If the cluster has a users file, only the user who joined may send this request.
         */
        post: operations["retryBatch"];
        delete?: never;
        options?: never;
        head?: never;
        patch?: never;
        trace?: never;
    };
    "/v1/groups/{name}/members/{member}/park": {
        parameters: {
            query?: never;
            header?: never;
            path?: never;
            cookie?: never;
        };
        get?: never;
        put?: never;
        /**
         * Park one event of a batch, or all, without further attempts
         * @description If the cluster has a users file, only the user who joined may send this request.
         */
        post: operations["parkBatch"];
        delete?: never;
        options?: never;
        head?: never;
        patch?: never;
        trace?: never;
    };
    "/v1/groups/{name}/members/{member}/heartbeat": {
        parameters: {
            query?: never;
            header?: never;
            path?: never;
            cookie?: never;
        };
        get?: never;
        put?: never;
        /**
         * Renew a member's lease while its worker handles a batch
         * @description If the cluster has a users file, only the user who joined may send this request.
         */
        post: operations["renewLease"];
        delete?: never;
        options?: never;
        head?: never;
        patch?: never;
        trace?: never;
    };
    "/v1/groups/{name}/members/{member}": {
        parameters: {
            query?: never;
            header?: never;
            path?: never;
            cookie?: never;
        };
        get?: never;
        put?: never;
        post?: never;
        /**
         * Store a member's positions, and leave the group
         * @description If the cluster has a users file, only the user who joined may send this request.
         */
        delete: operations["leaveGroup"];
        options?: never;
        head?: never;
        patch?: never;
        trace?: never;
    };
    "/health/ready": {
        parameters: {
            query?: never;
            header?: never;
            path?: never;
            cookie?: never;
        };
        /** Readiness probe */
        get: operations["isReady"];
        put?: never;
        post?: never;
        delete?: never;
        options?: never;
        head?: never;
        patch?: never;
        trace?: never;
    };
}
export type webhooks = Record<string, never>;
export interface components {
    schemas: {
        /**
         * Append
         * @description An atomic append to several streams of one partition, which may also move its marks.
         */
        Append: {
            streams?: components["schemas"]["StreamAppend"][];
            /**
             * Format: int64
             * @description The number of the newest event of the streams' common `{tag}`, 0 for none; else `wrong_expected_tag`.
             */
            expected_tag?: number | null;
            marks?: components["schemas"]["MarkMove"][];
            /**
             * Format: int64
             * @description The partition of the marks. Required if there are no streams.
             */
            partition?: number | null;
            fail_if?: components["schemas"]["Condition"];
        };
        /**
         * AppendBatch
         * @description Appends that succeed or fail independently.
         */
        AppendBatch: {
            appends: components["schemas"]["BatchedAppend"][];
        };
        /**
         * AppendError
         * @description Why an append of a batch has failed. Some codes add fields, such as `expected` and `actual`.
         */
        AppendError: {
            /** @description True if the request certainly had no effect. */
            definite: boolean;
            /** @description The error code, for programs. */
            error: string;
            /** @description What happened, and what to do. */
            message: string;
            stream?: string;
            tag?: string;
            /** @description The version or tag number in the request. */
            expected?: ("any" | "no_stream" | "exists") | number;
            /**
             * Format: int64
             * @description The stream's version or the tag's newest number; 0 for none.
             */
            actual?: number;
        } & {
            [key: string]: unknown;
        };
        /**
         * AppendOutcome
         * @description The response that an append would have got alone. It has either `result` or `error`.
         */
        AppendOutcome: {
            error?: components["schemas"]["AppendError"];
            result?: components["schemas"]["AppendedToStream"];
            /**
             * Format: int64
             * @description With 503: the seconds to wait.
             */
            retry_after?: number;
            /**
             * Format: int64
             * @description The HTTP status of that response.
             */
            status: number;
        };
        /**
         * AppendOutcomes
         * @description One outcome for each append, in the order of the request.
         */
        AppendOutcomes: {
            outcomes: components["schemas"]["AppendOutcome"][];
        };
        /**
         * AppendToStream
         * @description An atomic append to the stream in the path. It needs an event, unless it sets or cancels timers.
         */
        AppendToStream: {
            events?: components["schemas"]["NewEvent"][];
            /** @description The version that the stream must have, else `wrong_expected_version`. Default: `any`. */
            expected_version?: ("any" | "no_stream" | "exists") | number;
            /** @description Indexed strings that the events get, each 1 to 128 bytes of UTF-8. */
            labels?: string[];
            fail_if?: components["schemas"]["Condition"];
            timers?: components["schemas"]["NewTimer"][];
            /** @description The names of the stream's timers to cancel. One that has fired is `timer_fired`. */
            cancel_timers?: string[];
        };
        /**
         * Appended
         * @description The result of an append to several streams. A retry gets the same result. If the append has no
         *     events, `streams` is empty and `last_position` is `first_position` - 1.
         */
        Appended: {
            /** Format: int64 */
            first_position: number;
            /** Format: int64 */
            last_position: number;
            /**
             * Format: int64
             * @description The partition's number.
             */
            partition: number;
            streams: components["schemas"]["AppendedPart"][];
            /** @description An opaque consistency token. A read with it sees this append on any node. */
            token: string;
        };
        /**
         * AppendedPart
         * @description What an append added to one stream.
         */
        AppendedPart: {
            /**
             * Format: int64
             * @description Counts from 1 in its stream, without gaps.
             */
            first_version: number;
            /**
             * Format: int64
             * @description Counts from 1 in its stream, without gaps.
             */
            last_version: number;
            stream: string;
        };
        /**
         * AppendedToStream
         * @description The result of an append to one stream. A retry gets the same result. If the append only changed
         *     timers, both versions are 0 and `last_position` is `first_position` - 1.
         */
        AppendedToStream: {
            /** Format: int64 */
            first_position: number;
            /** Format: int64 */
            first_version: number;
            /** Format: int64 */
            last_position: number;
            /** Format: int64 */
            last_version: number;
            /**
             * Format: int64
             * @description The partition's number.
             */
            partition: number;
            stream: string;
            /** @description An opaque consistency token. A read with it sees this append on any node. */
            token: string;
        };
        /**
         * AwaitedAppend
         * @description An append, by these keys of its response.
         */
        AwaitedAppend: {
            /** Format: int64 */
            partition: number;
            /** Format: int64 */
            first_position: number;
            /** Format: int64 */
            last_position: number;
            token: string;
        };
        /**
         * BatchedAppend
         * @description An atomic append to one stream.
         */
        BatchedAppend: {
            /**
             * Format: name
             * @description 1 to 128 bytes of UTF-8.
             */
            stream: string;
            append: components["schemas"]["AppendToStream"];
        };
        /**
         * Condition
         * @description The append fails with `condition_failed` if an event under its `{tag}` matches any item of `query`,
         *     and has a tag number above `after`. An empty query matches every event.
         */
        Condition: {
            query: components["schemas"]["Match"][];
            /**
             * Format: int64
             * @description The `last_number` of the read on which the decision was based. Without it, any match fails.
             */
            after?: number | null;
            /**
             * Format: int64
             * @description The `history` of the read that returned `after`. The append fails if a restore came since.
             */
            history?: number | null;
        };
        /**
         * CurrentBatch
         * @description The batch that the worker is handling.
         */
        CurrentBatch: {
            /**
             * Format: int64
             * @description The `batch` of the last fetch.
             */
            batch: number;
            /**
             * Format: int64
             * @description For `ack`: only the first `count` events are handled.
             */
            count?: number;
        };
        /**
         * Erase
         * @description An erasure of events of the stream in the path.
         */
        Erase: {
            /** @description Omit it to erase all events. */
            versions?: number[];
            /** @description The version that the stream must have, else `wrong_expected_version`. Default: `any`. */
            expected_version?: ("any" | "no_stream" | "exists") | number;
        };
        /**
         * EraseByLabel
         * @description An erasure of the events that have all the labels.
         */
        EraseByLabel: {
            labels: string[];
            /**
             * @description Only report what would be erased.
             * @default false
             */
            dry_run?: boolean;
            /** @description Only the streams that begin with one of these. */
            prefixes?: string[];
        };
        /**
         * ErasedByLabel
         * @description What was erased, or would be erased in a dry run.
         */
        ErasedByLabel: {
            dry_run: boolean;
            /**
             * Format: int64
             * @description The number of events.
             */
            events: number;
            /** @description Those that it covers, if not all streams. */
            namespaces?: string[];
            /** @description The caller may not read all streams, and the others were not searched. */
            restricted?: boolean;
            /** @description The number of events for each stream. */
            streams: {
                [key: string]: number;
            };
            /**
             * Format: int64
             * @description The number of cancelled timers.
             */
            timers?: number;
        };
        /**
         * Error
         * @description An error. Some codes add fields, such as `expected` and `actual`.
         */
        Error: {
            /** @description True if the request certainly had no effect. */
            definite: boolean;
            /** @description The error code, for programs. */
            error: string;
            /** @description What happened, and what to do. */
            message: string;
        };
        /**
         * Error400
         * @description An error. Some codes add fields, such as `expected` and `actual`.
         */
        Error400: {
            /** @description True if the request certainly had no effect. */
            definite: boolean;
            /**
             * @description The error code, for programs.
             * @enum {string}
             */
            error: "invalid" | "malformed_request";
            /** @description What happened, and what to do. */
            message: string;
        } & {
            [key: string]: unknown;
        };
        /**
         * Error401
         * @description An error. Some codes add fields, such as `expected` and `actual`.
         */
        Error401: {
            /** @description True if the request certainly had no effect. */
            definite: boolean;
            /**
             * @description The error code, for programs.
             * @enum {string}
             */
            error: "unauthorized";
            /** @description What happened, and what to do. */
            message: string;
        } & {
            [key: string]: unknown;
        };
        /**
         * Error403
         * @description An error. Some codes add fields, such as `expected` and `actual`.
         */
        Error403: {
            /** @description True if the request certainly had no effect. */
            definite: boolean;
            /**
             * @description The error code, for programs.
             * @enum {string}
             */
            error: "access_denied" | "cross_site" | "erasure_incomplete" | "host_refused" | "not_signed" | "quota_exceeded";
            /** @description What happened, and what to do. */
            message: string;
        } & {
            [key: string]: unknown;
        };
        /**
         * Error404
         * @description An error. Some codes add fields, such as `expected` and `actual`.
         */
        Error404: {
            /** @description True if the request certainly had no effect. */
            definite: boolean;
            /**
             * @description The error code, for programs.
             * @enum {string}
             */
            error: "not_found";
            /** @description What happened, and what to do. */
            message: string;
        } & {
            [key: string]: unknown;
        };
        /**
         * Error406
         * @description An error. Some codes add fields, such as `expected` and `actual`.
         */
        Error406: {
            /** @description True if the request certainly had no effect. */
            definite: boolean;
            /**
             * @description The error code, for programs.
             * @enum {string}
             */
            error: "not_acceptable";
            /** @description What happened, and what to do. */
            message: string;
        } & {
            [key: string]: unknown;
        };
        /**
         * Error409
         * @description An error. Some codes add fields, such as `expected` and `actual`.
         */
        Error409: {
            /** @description True if the request certainly had no effect. */
            definite: boolean;
            /**
             * @description The error code, for programs.
             * @enum {string}
             */
            error: "batch_lost" | "checkpoint_exists" | "condition_failed" | "event_id_conflict" | "event_not_handled" | "handler_failed" | "history_changed" | "map_changed" | "mark_refused" | "timer_fired" | "timestamp_ahead" | "too_many_checkpoints" | "upgrade_required" | "wrong_expected_tag" | "wrong_expected_version";
            /** @description What happened, and what to do. */
            message: string;
            stream?: string;
            tag?: string;
            /** @description The version or tag number in the request. */
            expected?: ("any" | "no_stream" | "exists") | number;
            /**
             * Format: int64
             * @description The stream's version or the tag's newest number; 0 for none.
             */
            actual?: number;
        } & {
            [key: string]: unknown;
        };
        /**
         * Error410
         * @description An error. Some codes add fields, such as `expected` and `actual`.
         */
        Error410: {
            /** @description True if the request certainly had no effect. */
            definite: boolean;
            /**
             * @description The error code, for programs.
             * @enum {string}
             */
            error: "events_deleted" | "member_gone" | "stream_deleted";
            /** @description What happened, and what to do. */
            message: string;
        } & {
            [key: string]: unknown;
        };
        /**
         * Error412
         * @description An error. Some codes add fields, such as `expected` and `actual`.
         */
        Error412: {
            /** @description True if the request certainly had no effect. */
            definite: boolean;
            /**
             * @description The error code, for programs.
             * @enum {string}
             */
            error: "precondition_failed" | "wrong_cluster";
            /** @description What happened, and what to do. */
            message: string;
            stream?: string;
            tag?: string;
            /** @description The version or tag number in the request. */
            expected?: ("any" | "no_stream" | "exists") | number;
            /**
             * Format: int64
             * @description The stream's version or the tag's newest number; 0 for none.
             */
            actual?: number;
        } & {
            [key: string]: unknown;
        };
        /**
         * Error413
         * @description An error. Some codes add fields, such as `expected` and `actual`.
         */
        Error413: {
            /** @description True if the request certainly had no effect. */
            definite: boolean;
            /**
             * @description The error code, for programs.
             * @enum {string}
             */
            error: "too_large";
            /** @description What happened, and what to do. */
            message: string;
        } & {
            [key: string]: unknown;
        };
        /**
         * Error415
         * @description An error. Some codes add fields, such as `expected` and `actual`.
         */
        Error415: {
            /** @description True if the request certainly had no effect. */
            definite: boolean;
            /**
             * @description The error code, for programs.
             * @enum {string}
             */
            error: "unsupported_body";
            /** @description What happened, and what to do. */
            message: string;
        } & {
            [key: string]: unknown;
        };
        /**
         * Error500
         * @description An error. Some codes add fields, such as `expected` and `actual`.
         */
        Error500: {
            /** @description True if the request certainly had no effect. */
            definite: boolean;
            /**
             * @description The error code, for programs.
             * @enum {string}
             */
            error: "checkpoint_failed" | "internal";
            /** @description What happened, and what to do. */
            message: string;
        } & {
            [key: string]: unknown;
        };
        /**
         * Error501
         * @description An error. Some codes add fields, such as `expected` and `actual`.
         */
        Error501: {
            /** @description True if the request certainly had no effect. */
            definite: boolean;
            /**
             * @description The error code, for programs.
             * @enum {string}
             */
            error: "not_supported";
            /** @description What happened, and what to do. */
            message: string;
        } & {
            [key: string]: unknown;
        };
        /**
         * Error503
         * @description An error. Some codes add fields, such as `expected` and `actual`.
         */
        Error503: {
            /** @description True if the request certainly had no effect. */
            definite: boolean;
            /**
             * @description The error code, for programs.
             * @enum {string}
             */
            error: "disk_full" | "no_majority" | "no_owner" | "overloaded" | "queue_full" | "shutting_down" | "unavailable" | "wait_timeout";
            /** @description What happened, and what to do. */
            message: string;
        } & {
            [key: string]: unknown;
        };
        /**
         * Error504
         * @description An error. Some codes add fields, such as `expected` and `actual`.
         */
        Error504: {
            /** @description True if the request certainly had no effect. */
            definite: boolean;
            /**
             * @description The error code, for programs.
             * @enum {string}
             */
            error: "outcome_unknown";
            /** @description What happened, and what to do. */
            message: string;
        } & {
            [key: string]: unknown;
        };
        /**
         * FailedBatch
         * @description A batch that the worker could not handle.
         */
        FailedBatch: {
            /**
             * Format: int64
             * @description The `batch` of the last fetch.
             */
            batch: number;
            /**
             * Format: int64
             * @description The event that failed. The events before it are handled.
             */
            index?: number;
            /**
             * @description The group stores its first 1000 characters.
             * @default
             */
            error?: string;
            /**
             * @description For `retry`: a quota has rejected the output, so no attempt is used up.
             * @default false
             */
            quota_exceeded?: boolean;
        };
        /**
         * FetchedBatch
         * @description Events to handle. Those of one stream are in order.
         */
        FetchedBatch: {
            /**
             * Format: int64
             * @description Counts from 1; 0 without a batch.
             */
            attempt: number;
            /** @description The batch's number; null if there are no events. */
            batch: number | null;
            claims: components["schemas"]["PartitionClaim"][];
            events: components["schemas"]["StoredEvent"][];
            /** @description For the worker's log, such as deleted events. */
            warnings: string[];
        };
        /**
         * FoundEvents
         * @description A page of the events that have all the labels.
         */
        FoundEvents: {
            events: components["schemas"]["StoredEvent"][];
            /** @description The `from` of the next page; null if there are no more events. */
            next_from: string | null;
            /** @description The caller may not read all streams, and the others were not searched. */
            restricted?: boolean;
        };
        /**
         * GroupDetails
         * @description A consumer group with its partitions, and the failures that it has not got past, newest first.
         */
        GroupDetails: {
            failures: components["schemas"]["MemberFailure"][];
            filter: components["schemas"]["StoredFilter"] | null;
            group: string;
            /**
             * Format: int64
             * @description The stored events that pass the group's filter and are not handled yet.
             */
            lag: number;
            /** @description False if the lag is an estimate. */
            lag_is_exact: boolean;
            last_error: string | null;
            members: string[];
            /** @description Seconds since the oldest event that `lag` counts; 0 without one, null if unknown. */
            oldest_unhandled_age_s: number | null;
            /** @description Whether one member handles all partitions in one order. */
            ordered: boolean;
            /** Format: int64 */
            parked: number;
            partitions: components["schemas"]["GroupProgress"][];
            /** @description The longest of each partition. */
            retries: components["schemas"]["RetryInProgress"][];
            /** @enum {unknown} */
            status: "failing" | "paused" | "running" | "stopped";
            /** @description Whether it has a failure, or parked or old events. */
            stuck: boolean;
        };
        /**
         * GroupProgress
         * @description A group's progress in one partition. Every event up to `position` is handled or parked.
         */
        GroupProgress: {
            /**
             * Format: int64
             * @description The stored events that pass the group's filter and are not handled yet.
             */
            lag: number;
            member: string | null;
            /** Format: int64 */
            newest: number;
            /** @description Seconds since the oldest event that `lag` counts; 0 without one, null if unknown. */
            oldest_unhandled_age_s: number | null;
            /** Format: int64 */
            parked: number;
            /** Format: int64 */
            partition: number;
            /** Format: int64 */
            position: number;
        };
        /**
         * Handled
         * @description The group has handled the append that ends at `position`, or its filter passes over it.
         */
        Handled: {
            group: string;
            /** Format: int64 */
            partition: number;
            /** Format: int64 */
            position: number;
        };
        /**
         * Health
         * @description The response of a probe.
         */
        Health: {
            /** @enum {string} */
            status: "live" | "ready" | "stoppable";
        };
        /**
         * JoinGroup
         * @description The options of a member. Without a filter, it gets all events.
         */
        JoinGroup: {
            prefixes?: string[];
            types?: string[];
            /** @default [] */
            not_types?: string[];
            /**
             * @description Also deliver each deletion as an event.
             * @default false
             */
            notices?: boolean;
            /**
             * @description One member gets all events, causes first.
             * @default false
             */
            ordered?: boolean;
            /**
             * @description Where a new group starts.
             * @default start
             */
            from?: string;
            /**
             * Format: int64
             * @description The most events in a batch.
             * @default 100
             */
            batch?: number;
            /**
             * Format: int64
             * @description Before `poison` applies.
             * @default 5
             */
            attempts?: number;
            /**
             * Format: int64
             * @description After the first attempt.
             * @default 100
             */
            backoff_ms?: number;
            /**
             * Format: int64
             * @default 30000
             */
            backoff_max_ms?: number;
            /**
             * @default stop
             * @enum {unknown}
             */
            poison?: "park" | "stop" | "wait";
            /**
             * @default skip
             * @enum {unknown}
             */
            on_deleted?: "raise" | "skip";
            /**
             * Format: int64
             * @description The member ends this long after its last request.
             * @default 10000
             */
            lease_ms?: number;
            /** @description This worker's earlier member. */
            replaces?: string;
        };
        /**
         * ListedTimer
         * @description A pending timer.
         */
        ListedTimer: {
            /** Format: date-time */
            due: string;
            event: components["schemas"]["TimerEvent"];
            labels: string[];
            name: string;
            stream: string;
        };
        /**
         * LogPage
         * @description A page of the whole store.
         */
        LogPage: {
            /** @description Where `next_from` is null: the cursor of the beginning. */
            beginning?: string;
            /**
             * Format: int64
             * @description How many deleted events a forward page passes over.
             */
            deleted: number;
            events: components["schemas"]["StoredEvent"][];
            /** @description Whether the page reaches the end, or backward the beginning. */
            is_last: boolean;
            /** @description The `from` of the next page. Reading backward, it is null at the beginning. */
            next_from: string | null;
        };
        /**
         * MarkFacts
         * @description A mark. `position` and `generation` are 0 if it was never moved.
         */
        MarkFacts: {
            /** Format: int64 */
            generation: number;
            name: string;
            /**
             * Format: int64
             * @description The partition's number.
             */
            partition: number;
            /** Format: int64 */
            position: number;
            /** @description Null if the mark was never moved. */
            token: string | null;
        };
        /**
         * MarkMove
         * @description A mark and its new position.
         */
        MarkMove: {
            /**
             * Format: name
             * @description 1 to 128 bytes of UTF-8.
             */
            name: string;
            /**
             * Format: int64
             * @description Must be past the mark's current position, else `mark_refused`.
             */
            position: number;
            /**
             * Format: int64
             * @description A fencing token. A higher one than before allows any position; a lower one is rejected.
             * @default 0
             */
            generation?: number;
        };
        /**
         * Match
         * @description An item of a query. An empty one matches every event.
         */
        Match: {
            /** @description An event must have all of these labels. */
            labels?: string[];
            /** @description An event must have one of these types, if there are any. */
            types?: string[];
        };
        /**
         * MemberFailure
         * @description An error that stopped a member. `position` and `stream` are null if no event was the cause.
         */
        MemberFailure: {
            error: string;
            /** Format: int64 */
            partition: number;
            position: number | null;
            stream: string | null;
            /** Format: date-time */
            time: string;
        };
        /**
         * MemberLease
         * @description A member, and the time within which its worker must send the next request; 0 once it has left.
         */
        MemberLease: {
            /** Format: int64 */
            lease_ms: number;
            member: string;
        };
        /**
         * NewEvent
         * @description An event to append.
         */
        NewEvent: {
            /**
             * Format: event-type
             * @description 1 to 255 bytes of UTF-8.
             */
            type: string;
            /** @description Any JSON value. It is kept byte for byte. */
            data: unknown;
            /**
             * Format: uuid
             * @description A UUID that makes the append idempotent, until its events have been deleted for `scavenge.deduplication_window`. Without it, a retry stores a second event.
             */
            id?: string | null;
            /** @description Any JSON value; null means no metadata. */
            metadata?: unknown;
            /**
             * @description `base64`: the value is a string of base64-encoded bytes.
             * @default json
             * @enum {unknown}
             */
            encoding?: "json" | "base64" | null;
            /**
             * @description `base64`: the value is a string of base64-encoded bytes.
             * @default json
             * @enum {unknown}
             */
            metadata_encoding?: "json" | "base64" | null;
        } & (unknown & unknown);
        /**
         * NewTimer
         * @description A timer, which appends its event to the stream when it is due. It has either `due` or `delay_ms`.
         */
        NewTimer: {
            /**
             * Format: name
             * @description Replaces the stream's pending timer with this name, if any.
             */
            name: string;
            event: components["schemas"]["NewTimerEvent"];
            /**
             * Format: date-time
             * @description When the timer is due (RFC 3339).
             */
            due?: string;
            /**
             * Format: double
             * @description In place of `due`: milliseconds from this append. With 0 or less, the timer is due at once.
             */
            delay_ms?: number;
            /** @description Indexed strings that the events get, each 1 to 128 bytes of UTF-8. */
            labels?: string[];
        };
        /**
         * NewTimerEvent
         * @description The event that a timer appends.
         */
        NewTimerEvent: {
            /**
             * Format: event-type
             * @description 1 to 255 bytes of UTF-8.
             */
            type: string;
            /** @description Any JSON value. It is kept byte for byte. */
            data: unknown;
            /**
             * Format: uuid
             * @description A UUID that makes the append idempotent, until its events have been deleted for `scavenge.deduplication_window`. Without it, a retry stores a second event.
             */
            id?: string | null;
            /** @description Any JSON value; null means no metadata. */
            metadata?: unknown;
            /**
             * @description `base64`: the value is a string of base64-encoded bytes.
             * @default json
             * @enum {unknown}
             */
            encoding?: "json" | "base64" | null;
            /**
             * @description `base64`: the value is a string of base64-encoded bytes.
             * @default json
             * @enum {unknown}
             */
            metadata_encoding?: "json" | "base64" | null;
        } & (unknown & unknown);
        /**
         * PartitionClaim
         * @description A partition of a batch. `generation` is a fencing token: every earlier holder had a lower one.
         */
        PartitionClaim: {
            /** Format: int64 */
            generation: number;
            /** Format: int64 */
            partition: number;
        };
        /**
         * Removed
         * @description The result of a truncation, deletion or erasure. `position` is that of its deletion record.
         */
        Removed: {
            /**
             * Format: int64
             * @description The partition's number.
             */
            partition: number;
            /**
             * Format: int64
             * @description Counts from 1 in its partition, without gaps.
             */
            position: number;
            stream: string;
            /** @description An opaque consistency token. A read with it sees this append on any node. */
            token: string;
        };
        /**
         * RetryInProgress
         * @description A call that has been failing `since` a time. Of a batch of `events`, it names the first. `position`,
         *     `stream` and `version` are null if no event is the cause, as when a member waits for its database.
         */
        RetryInProgress: {
            /** Format: int64 */
            attempt: number;
            error: string;
            /** Format: int64 */
            events: number;
            /** Format: int64 */
            partition: number;
            position: number | null;
            /** Format: date-time */
            since: string;
            stream: string | null;
            version: number | null;
        };
        /**
         * StoredEvent
         * @description An event as it is stored.
         */
        StoredEvent: {
            /** @description Exactly as written; a string if `encoding` is present. */
            data: unknown;
            /**
             * @description `data` is base64-encoded bytes.
             * @constant
             */
            encoding?: "base64";
            /** @description Data and metadata were erased. */
            erased?: boolean;
            /** Format: uuid */
            id: string;
            /** @description Absent if the event has no labels. */
            labels?: string[];
            /** @description Null if the event has no metadata. */
            metadata: unknown;
            /**
             * @description `metadata` is base64-encoded bytes.
             * @constant
             */
            metadata_encoding?: "base64";
            /**
             * Format: int64
             * @description The partition's number.
             */
            partition: number;
            /**
             * Format: int64
             * @description Counts from 1 in its partition, without gaps.
             */
            position: number;
            stream: string;
            /** @description The `{tag}` in the stream's id. */
            tag?: string;
            /**
             * Format: int64
             * @description Counts from 1 under the tag.
             */
            tag_number?: number;
            /** Format: date-time */
            timestamp: string;
            type: string;
            /**
             * Format: int64
             * @description Counts from 1 in its stream, without gaps.
             */
            version: number;
        };
        /**
         * StoredFilter
         * @description The events that a group handles. An empty field selects everything.
         */
        StoredFilter: {
            not_types: string[];
            notices: boolean;
            prefix: string;
            /** @description If there are several; `prefix` is then their common start. */
            prefixes: string[];
            types: string[];
        };
        /**
         * StreamAppend
         * @description What is appended to one of several streams. Without events, it only checks `expected_version`, or
         *     sets and cancels timers.
         */
        StreamAppend: {
            /**
             * Format: name
             * @description 1 to 128 bytes of UTF-8.
             */
            stream: string;
            events?: components["schemas"]["NewEvent"][];
            /** @description The version that the stream must have, else `wrong_expected_version`. Default: `any`. */
            expected_version?: ("any" | "no_stream" | "exists") | number;
            /** @description Indexed strings that the events get, each 1 to 128 bytes of UTF-8. */
            labels?: string[];
            timers?: components["schemas"]["NewTimer"][];
            /** @description The names of the stream's timers to cancel. One that has fired is `timer_fired`. */
            cancel_timers?: string[];
        };
        /**
         * StreamFacts
         * @description A stream without its events.
         */
        StreamFacts: {
            /** Format: date-time */
            created_at: string;
            /**
             * Format: int64
             * @description Counts from 1 in its stream, without gaps.
             */
            current_version: number;
            /**
             * Format: int64
             * @description The events below this version are deleted.
             */
            first_version: number;
            /**
             * Format: int64
             * @description The partition's number.
             */
            partition: number;
            stream: string;
            /** Format: date-time */
            updated_at: string;
        };
        /**
         * StreamPage
         * @description A page of a stream.
         */
        StreamPage: {
            /**
             * Format: int64
             * @description Counts from 1 in its stream, without gaps.
             */
            current_version: number;
            /**
             * Format: int64
             * @description How many deleted events this page has passed over.
             */
            deleted?: number;
            events: components["schemas"]["StoredEvent"][];
            /**
             * Format: int64
             * @description The events below this version are deleted.
             */
            first_version: number;
            /** @description The `from` of the next page; null if there are no more events yet. */
            next_from: number | null;
            /**
             * Format: int64
             * @description The partition's number.
             */
            partition: number;
            stream: string;
        };
        /**
         * TagPage
         * @description A page of the events of all streams with one tag.
         */
        TagPage: {
            /**
             * Format: int64
             * @description How many deleted events this page has passed over.
             */
            deleted?: number;
            events: components["schemas"]["StoredEvent"][];
            /**
             * Format: int64
             * @description With `query`: the `history` for a condition.
             */
            history?: number;
            /**
             * Format: int64
             * @description The number of the tag's newest event, or 0. With `query`, the last one covered.
             */
            last_number: number;
            /** @description The `from` of the next page; null if there are no more events yet. */
            next_from: number | null;
            /**
             * Format: int64
             * @description The partition's number.
             */
            partition: number;
            tag: string;
        };
        /**
         * TimerEvent
         * @description The event that a timer appends. The fields are as in a stored event.
         */
        TimerEvent: {
            data: unknown;
            encoding?: string;
            /** Format: uuid */
            id: string;
            metadata: unknown;
            metadata_encoding?: string;
            type: string;
        };
        /**
         * TimersOfStream
         * @description The pending timers of a stream, the earliest first.
         */
        TimersOfStream: {
            stream: string;
            timers: components["schemas"]["ListedTimer"][];
        };
        /**
         * Truncate
         * @description A truncation of the stream in the path.
         */
        Truncate: {
            /**
             * Format: int64
             * @description The first version that stays.
             */
            before: number;
            /** @description The version that the stream must have, else `wrong_expected_version`. Default: `any`. */
            expected_version?: ("any" | "no_stream" | "exists") | number;
        };
    };
    responses: never;
    parameters: never;
    requestBodies: never;
    headers: never;
    pathItems: never;
}
export type $defs = Record<string, never>;
export interface operations {
    readStream: {
        parameters: {
            query?: {
                /** @description The name, if the path has `-` in its place. A path cannot carry the names `.` and `..`. */
                id?: string;
                /** @description The first version of the page. By default the page starts at the first event (the newest, if reading backward). */
                from?: number;
                /** @description The maximum number of events, capped at `limits.read_events_max`. Without it, the response has all events, or is a 400 if they exceed a page. */
                limit?: number;
                /** @description The order of the page. */
                direction?: "forward" | "backward";
                /** @description Read the stream as it was at this time. */
                as_of?: string;
                /** @description `linearizable` sees every append acknowledged before the read; `local` reads from any replica and may be slightly stale. */
                consistency?: "linearizable" | "local";
                /** @description With `local`: the consistency token of an append that the read must see. */
                token?: string;
                /** @description Only events of this type; may be given several times. */
                type?: string[];
                /** @description No events of this type; may be given several times. */
                not_type?: string[];
                /** @description The request's timeout: `1500ms`, `2s`, or a number of milliseconds. */
                timeout?: string;
            };
            header?: {
                /** @description Like `timeout`, which takes precedence. */
                "X-Request-Timeout"?: string;
                /** @description The highest value of this header in the responses so far, or the `timestamp` of an event. An append gets a later timestamp. */
                "X-Allsource-Clock"?: string;
            };
            path: {
                /**
                 * @description The stream's id, percent-encoded.
                 * @example order-1
                 */
                stream: string;
            };
            cookie?: never;
        };
        requestBody?: never;
        responses: {
            /** @description The page. */
            200: {
                headers: {
                    /** @description With CloudEvents: the URL of the next page (`rel="next"`), if there is one. */
                    Link?: string;
                    /** @description The stream's version, if the page covers it. */
                    ETag?: string;
                    /** @description The highest timestamp in the request and the response, in microseconds since 1970. */
                    "X-Allsource-Clock"?: number;
                    [name: string]: unknown;
                };
                content: {
                    /**
                     * @example {
                     *       "stream": "order-1",
                     *       "partition": 15,
                     *       "first_version": 1,
                     *       "current_version": 1,
                     *       "next_from": null,
                     *       "events": [
                     *         {
                     *           "id": "0b6f5c1e-3d7a-4f7e-9a51-0c7d1f0a2b3c",
                     *           "stream": "order-1",
                     *           "version": 1,
                     *           "partition": 15,
                     *           "position": 1,
                     *           "type": "OrderPlaced",
                     *           "timestamp": "2026-11-24T14:11:40.271023Z",
                     *           "data": {
                     *             "total": 42
                     *           },
                     *           "metadata": null
                     *         }
                     *       ]
                     *     }
                     */
                    "application/json": components["schemas"]["StreamPage"];
                };
            };
        };
    };
    appendToStream: {
        parameters: {
            query?: {
                /** @description The name, if the path has `-` in its place. A path cannot carry the names `.` and `..`. */
                id?: string;
                /** @description Only for CloudEvents, whose body has no field for it: a version, `any`, `no_stream` or `exists`. */
                expected_version?: unknown;
                /** @description Only for CloudEvents, whose body has no field for labels. May be given several times. */
                label?: string[];
                /** @description What a retry must repeat: `all` of its events, or only their ids, types and `data`. */
                compare?: "all" | "data";
                /** @description For a group's worker that got `quota_exceeded`: use the margin above the namespace's quota. */
                from_handler?: boolean;
                /** @description The request's timeout: `1500ms`, `2s`, or a number of milliseconds. */
                timeout?: string;
            };
            header?: {
                /** @description Like `timeout`, which takes precedence. */
                "X-Request-Timeout"?: string;
                /** @description The `ETag` that the stream must have, or `*` if it must exist. */
                "If-Match"?: string;
                /** @description `*` if the stream must not exist. */
                "If-None-Match"?: string;
                /** @description The highest value of this header in the responses so far, or the `timestamp` of an event. An append gets a later timestamp. */
                "X-Allsource-Clock"?: string;
                /** @description A synonym of `Idempotency-Key`. */
                "X-Allsource-Request-Key"?: string;
                /** @description A unique value, such as a UUID. It makes a second copy of this request harmless. */
                "Idempotency-Key"?: string;
            };
            path: {
                /**
                 * @description The stream's id, percent-encoded.
                 * @example order-1
                 */
                stream: string;
            };
            cookie?: never;
        };
        requestBody: {
            content: {
                /**
                 * @example {
                 *       "expected_version": "no_stream",
                 *       "events": [
                 *         {
                 *           "id": "0b6f5c1e-3d7a-4f7e-9a51-0c7d1f0a2b3c",
                 *           "type": "OrderPlaced",
                 *           "data": {
                 *             "total": 42
                 *           }
                 *         }
                 *       ]
                 *     }
                 */
                "application/json": components["schemas"]["AppendToStream"];
            };
        };
        responses: {
            /** @description An earlier request with the same event ids was already committed; this is its result. */
            200: {
                headers: {
                    /** @description The version of the last appended event, if there is one. */
                    ETag?: string;
                    /** @description The highest timestamp in the request and the response, in microseconds since 1970. */
                    "X-Allsource-Clock"?: number;
                    [name: string]: unknown;
                };
                content: {
                    "application/json": components["schemas"]["AppendedToStream"];
                };
            };
            /** @description Committed. */
            201: {
                headers: {
                    /** @description The version of the last appended event, if there is one. */
                    ETag?: string;
                    /** @description The highest timestamp in the request and the response, in microseconds since 1970. */
                    "X-Allsource-Clock"?: number;
                    [name: string]: unknown;
                };
                content: {
                    /**
                     * @example {
                     *       "stream": "order-1",
                     *       "first_version": 1,
                     *       "last_version": 1,
                     *       "partition": 15,
                     *       "first_position": 1,
                     *       "last_position": 1,
                     *       "token": "15:4"
                     *     }
                     */
                    "application/json": components["schemas"]["AppendedToStream"];
                };
            };
        };
    };
    append: {
        parameters: {
            query?: {
                /** @description Only for CloudEvents, whose body has no field for labels. May be given several times. */
                label?: string[];
                /** @description What a retry must repeat: `all` of its events, or only their ids, types and `data`. */
                compare?: "all" | "data";
                /** @description For a group's worker that got `quota_exceeded`: use the margin above the namespace's quota. */
                from_handler?: boolean;
                /** @description The request's timeout: `1500ms`, `2s`, or a number of milliseconds. */
                timeout?: string;
            };
            header?: {
                /** @description Like `timeout`, which takes precedence. */
                "X-Request-Timeout"?: string;
                /** @description The highest value of this header in the responses so far, or the `timestamp` of an event. An append gets a later timestamp. */
                "X-Allsource-Clock"?: string;
                /** @description A synonym of `Idempotency-Key`. */
                "X-Allsource-Request-Key"?: string;
                /** @description A unique value, such as a UUID. It makes a second copy of this request harmless. */
                "Idempotency-Key"?: string;
            };
            path?: never;
            cookie?: never;
        };
        requestBody: {
            content: {
                /**
                 * @example {
                 *       "streams": [
                 *         {
                 *           "stream": "{ada}-account",
                 *           "expected_version": "any",
                 *           "events": [
                 *             {
                 *               "type": "Paid",
                 *               "data": {
                 *                 "amount": 42
                 *               }
                 *             }
                 *           ]
                 *         },
                 *         {
                 *           "stream": "{ada}-journal",
                 *           "events": [
                 *             {
                 *               "id": "5b1f0a2b-3d7a-4f7e-9a51-0c7d1f0a2b3c",
                 *               "type": "Noted",
                 *               "data": "paid 42"
                 *             }
                 *           ]
                 *         }
                 *       ],
                 *       "expected_tag": 0,
                 *       "marks": [
                 *         {
                 *           "name": "payments",
                 *           "position": 17,
                 *           "generation": 1
                 *         }
                 *       ]
                 *     }
                 */
                "application/json": components["schemas"]["Append"];
            };
        };
        responses: {
            /** @description An earlier request with the same event ids was already committed; this is its result. For a request with only marks: they are already at these positions. */
            200: {
                headers: {
                    /** @description The highest timestamp in the request and the response, in microseconds since 1970. */
                    "X-Allsource-Clock"?: number;
                    [name: string]: unknown;
                };
                content: {
                    "application/json": components["schemas"]["Appended"];
                };
            };
            /** @description Committed. */
            201: {
                headers: {
                    /** @description The highest timestamp in the request and the response, in microseconds since 1970. */
                    "X-Allsource-Clock"?: number;
                    [name: string]: unknown;
                };
                content: {
                    /**
                     * @example {
                     *       "streams": [
                     *         {
                     *           "stream": "{ada}-account",
                     *           "first_version": 1,
                     *           "last_version": 1
                     *         },
                     *         {
                     *           "stream": "{ada}-journal",
                     *           "first_version": 1,
                     *           "last_version": 1
                     *         }
                     *       ],
                     *       "partition": 8,
                     *       "first_position": 1,
                     *       "last_position": 2,
                     *       "token": "8:4"
                     *     }
                     */
                    "application/json": components["schemas"]["Appended"];
                };
            };
        };
    };
    eraseEvents: {
        parameters: {
            query?: {
                /** @description The name, if the path has `-` in its place. A path cannot carry the names `.` and `..`. */
                id?: string;
                /** @description The request's timeout: `1500ms`, `2s`, or a number of milliseconds. */
                timeout?: string;
            };
            header?: {
                /** @description Like `timeout`, which takes precedence. */
                "X-Request-Timeout"?: string;
                /** @description The `ETag` that the stream must have, or `*` if it must exist. */
                "If-Match"?: string;
                /** @description `*` if the stream must not exist. */
                "If-None-Match"?: string;
                /** @description The highest value of this header in the responses so far, or the `timestamp` of an event. An append gets a later timestamp. */
                "X-Allsource-Clock"?: string;
                /** @description A synonym of `Idempotency-Key`. */
                "X-Allsource-Request-Key"?: string;
                /** @description A unique value, such as a UUID. It makes a second copy of this request harmless. */
                "Idempotency-Key"?: string;
            };
            path: {
                /**
                 * @description The stream's id, percent-encoded.
                 * @example order-1
                 */
                stream: string;
            };
            cookie?: never;
        };
        requestBody: {
            content: {
                /**
                 * @example {
                 *       "versions": [
                 *         1
                 *       ]
                 *     }
                 */
                "application/json": components["schemas"]["Erase"];
            };
        };
        responses: {
            /** @description The deletion is committed. */
            200: {
                headers: {
                    /** @description The highest timestamp in the request and the response, in microseconds since 1970. */
                    "X-Allsource-Clock"?: number;
                    [name: string]: unknown;
                };
                content: {
                    /**
                     * @example {
                     *       "stream": "order-1",
                     *       "partition": 15,
                     *       "position": 2,
                     *       "token": "15:5"
                     *     }
                     */
                    "application/json": components["schemas"]["Removed"];
                };
            };
        };
    };
    truncateStream: {
        parameters: {
            query?: {
                /** @description The name, if the path has `-` in its place. A path cannot carry the names `.` and `..`. */
                id?: string;
                /** @description The request's timeout: `1500ms`, `2s`, or a number of milliseconds. */
                timeout?: string;
            };
            header?: {
                /** @description Like `timeout`, which takes precedence. */
                "X-Request-Timeout"?: string;
                /** @description The `ETag` that the stream must have, or `*` if it must exist. */
                "If-Match"?: string;
                /** @description `*` if the stream must not exist. */
                "If-None-Match"?: string;
                /** @description The highest value of this header in the responses so far, or the `timestamp` of an event. An append gets a later timestamp. */
                "X-Allsource-Clock"?: string;
                /** @description A synonym of `Idempotency-Key`. */
                "X-Allsource-Request-Key"?: string;
                /** @description A unique value, such as a UUID. It makes a second copy of this request harmless. */
                "Idempotency-Key"?: string;
            };
            path: {
                /**
                 * @description The stream's id, percent-encoded.
                 * @example order-1
                 */
                stream: string;
            };
            cookie?: never;
        };
        requestBody: {
            content: {
                /**
                 * @example {
                 *       "before": 2,
                 *       "expected_version": 1
                 *     }
                 */
                "application/json": components["schemas"]["Truncate"];
            };
        };
        responses: {
            /** @description The deletion is committed. */
            200: {
                headers: {
                    /** @description The highest timestamp in the request and the response, in microseconds since 1970. */
                    "X-Allsource-Clock"?: number;
                    [name: string]: unknown;
                };
                content: {
                    /**
                     * @example {
                     *       "stream": "order-1",
                     *       "partition": 15,
                     *       "position": 3,
                     *       "token": "15:5"
                     *     }
                     */
                    "application/json": components["schemas"]["Removed"];
                };
            };
        };
    };
    describeStream: {
        parameters: {
            query?: {
                /** @description The name, if the path has `-` in its place. A path cannot carry the names `.` and `..`. */
                id?: string;
                /** @description `linearizable` sees every append acknowledged before the read; `local` reads from any replica and may be slightly stale. */
                consistency?: "linearizable" | "local";
                /** @description With `local`: the consistency token of an append that the read must see. */
                token?: string;
                /** @description The request's timeout: `1500ms`, `2s`, or a number of milliseconds. */
                timeout?: string;
            };
            header?: {
                /** @description Like `timeout`, which takes precedence. */
                "X-Request-Timeout"?: string;
            };
            path: {
                /**
                 * @description The stream's id, percent-encoded.
                 * @example order-1
                 */
                stream: string;
            };
            cookie?: never;
        };
        requestBody?: never;
        responses: {
            /** @description The stream's metadata. */
            200: {
                headers: {
                    /** @description Its version. */
                    ETag?: string;
                    [name: string]: unknown;
                };
                content: {
                    /**
                     * @example {
                     *       "stream": "order-1",
                     *       "partition": 15,
                     *       "first_version": 1,
                     *       "current_version": 1,
                     *       "created_at": "2026-11-24T14:11:40.271023Z",
                     *       "updated_at": "2026-11-24T14:11:40.271023Z"
                     *     }
                     */
                    "application/json": components["schemas"]["StreamFacts"];
                };
            };
        };
    };
    deleteStream: {
        parameters: {
            query?: {
                /** @description The name, if the path has `-` in its place. A path cannot carry the names `.` and `..`. */
                id?: string;
                /** @description Whether the stream can never be reopened. */
                forever?: boolean;
                /** @description The version that the stream must have, or `any`, `no_stream` or `exists`. */
                expected_version?: unknown;
                /** @description The request's timeout: `1500ms`, `2s`, or a number of milliseconds. */
                timeout?: string;
            };
            header?: {
                /** @description Like `timeout`, which takes precedence. */
                "X-Request-Timeout"?: string;
                /** @description The `ETag` that the stream must have, or `*` if it must exist. */
                "If-Match"?: string;
                /** @description `*` if the stream must not exist. */
                "If-None-Match"?: string;
                /** @description The highest value of this header in the responses so far, or the `timestamp` of an event. An append gets a later timestamp. */
                "X-Allsource-Clock"?: string;
                /** @description A synonym of `Idempotency-Key`. */
                "X-Allsource-Request-Key"?: string;
                /** @description A unique value, such as a UUID. It makes a second copy of this request harmless. */
                "Idempotency-Key"?: string;
            };
            path: {
                /**
                 * @description The stream's id, percent-encoded.
                 * @example order-1
                 */
                stream: string;
            };
            cookie?: never;
        };
        requestBody?: never;
        responses: {
            /** @description The deletion is committed. */
            200: {
                headers: {
                    /** @description The highest timestamp in the request and the response, in microseconds since 1970. */
                    "X-Allsource-Clock"?: number;
                    [name: string]: unknown;
                };
                content: {
                    /**
                     * @example {
                     *       "stream": "order-1",
                     *       "partition": 15,
                     *       "position": 4,
                     *       "token": "15:5"
                     *     }
                     */
                    "application/json": components["schemas"]["Removed"];
                };
            };
        };
    };
    appendBatch: {
        parameters: {
            query?: {
                /** @description Whether an append waits for the outcome of the previous one to its stream. The default is true. */
                ordered?: boolean;
                /** @description The request's timeout: `1500ms`, `2s`, or a number of milliseconds. */
                timeout?: string;
            };
            header?: {
                /** @description Like `timeout`, which takes precedence. */
                "X-Request-Timeout"?: string;
                /** @description The highest value of this header in the responses so far, or the `timestamp` of an event. An append gets a later timestamp. */
                "X-Allsource-Clock"?: string;
                /** @description A synonym of `Idempotency-Key`. */
                "X-Allsource-Request-Key"?: string;
                /** @description A unique value, such as a UUID. It makes a second copy of this request harmless. */
                "Idempotency-Key"?: string;
            };
            path?: never;
            cookie?: never;
        };
        requestBody: {
            content: {
                /**
                 * @example {
                 *       "appends": [
                 *         {
                 *           "stream": "order-1",
                 *           "append": {
                 *             "expected_version": "no_stream",
                 *             "events": [
                 *               {
                 *                 "id": "0b6f5c1e-3d7a-4f7e-9a51-0c7d1f0a2b3c",
                 *                 "type": "OrderPlaced",
                 *                 "data": {
                 *                   "total": 42
                 *                 }
                 *               }
                 *             ]
                 *           }
                 *         },
                 *         {
                 *           "stream": "order-2",
                 *           "append": {
                 *             "expected_version": 3,
                 *             "events": [
                 *               {
                 *                 "type": "Paid",
                 *                 "data": {}
                 *               }
                 *             ]
                 *           }
                 *         }
                 *       ]
                 *     }
                 */
                "application/json": components["schemas"]["AppendBatch"];
            };
        };
        responses: {
            /** @description Each append has an outcome, which may be an error. */
            200: {
                headers: {
                    /** @description The highest timestamp in the request and the response, in microseconds since 1970. */
                    "X-Allsource-Clock"?: number;
                    [name: string]: unknown;
                };
                content: {
                    "application/json": components["schemas"]["AppendOutcomes"];
                };
            };
        };
    };
    readMark: {
        parameters: {
            query?: {
                /** @description The name, if the path has `-` in its place. A path cannot carry the names `.` and `..`. */
                id?: string;
                /** @description `linearizable` sees every append acknowledged before the read; `local` reads from any replica and may be slightly stale. */
                consistency?: "linearizable" | "local";
                /** @description With `local`: the consistency token of an append that the read must see. */
                token?: string;
                /** @description The request's timeout: `1500ms`, `2s`, or a number of milliseconds. */
                timeout?: string;
            };
            header?: {
                /** @description Like `timeout`, which takes precedence. */
                "X-Request-Timeout"?: string;
            };
            path: {
                /**
                 * @description The partition's number.
                 * @example 8
                 */
                partition: number;
                /**
                 * @description The mark's name, percent-encoded.
                 * @example payments
                 */
                name: string;
            };
            cookie?: never;
        };
        requestBody?: never;
        responses: {
            /** @description The mark's position and generation. */
            200: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    /**
                     * @example {
                     *       "partition": 8,
                     *       "name": "payments",
                     *       "position": 17,
                     *       "generation": 1,
                     *       "token": "8:4"
                     *     }
                     */
                    "application/json": components["schemas"]["MarkFacts"];
                };
            };
        };
    };
    readTag: {
        parameters: {
            query?: {
                /** @description The name, if the path has `-` in its place. A path cannot carry the names `.` and `..`. */
                id?: string;
                /** @description The first number of the page. By default the page starts at the first event (the newest, if reading backward). */
                from?: number;
                /** @description The maximum number of events, capped at `limits.read_events_max`. Without it, the response has all events, or is a 400 if they exceed a page. */
                limit?: number;
                /** @description The order of the page. */
                direction?: "forward" | "backward";
                /** @description `linearizable` sees every append acknowledged before the read; `local` reads from any replica and may be slightly stale. */
                consistency?: "linearizable" | "local";
                /** @description With `local`: the consistency token of an append that the read must see. */
                token?: string;
                /**
                 * @description Only events of this type; may be given several times.
                 * @example [
                 *       "Noted"
                 *     ]
                 */
                type?: string[];
                /** @description No events of this type; may be given several times. */
                not_type?: string[];
                /** @description Only events that match any item of this JSON array: they have all its `labels`, and one of its `types`. `last_number` is then the number up to which the page is complete. */
                query?: string;
                /** @description The request's timeout: `1500ms`, `2s`, or a number of milliseconds. */
                timeout?: string;
            };
            header?: {
                /** @description Like `timeout`, which takes precedence. */
                "X-Request-Timeout"?: string;
                /** @description The highest value of this header in the responses so far, or the `timestamp` of an event. An append gets a later timestamp. */
                "X-Allsource-Clock"?: string;
            };
            path: {
                /**
                 * @description The `{tag}` in the streams' ids, without braces.
                 * @example ada
                 */
                tag: string;
            };
            cookie?: never;
        };
        requestBody?: never;
        responses: {
            /** @description The page. With `type` it may have fewer events than `limit`, or none, and still have a next page. */
            200: {
                headers: {
                    /** @description With CloudEvents: the URL of the next page (`rel="next"`), if there is one. */
                    Link?: string;
                    /** @description The highest timestamp in the request and the response, in microseconds since 1970. */
                    "X-Allsource-Clock"?: number;
                    [name: string]: unknown;
                };
                content: {
                    /**
                     * @example {
                     *       "tag": "ada",
                     *       "partition": 8,
                     *       "last_number": 2,
                     *       "next_from": null,
                     *       "events": [
                     *         {
                     *           "id": "5b1f0a2b-3d7a-4f7e-9a51-0c7d1f0a2b3c",
                     *           "stream": "{ada}-journal",
                     *           "version": 1,
                     *           "partition": 8,
                     *           "position": 2,
                     *           "tag": "ada",
                     *           "tag_number": 2,
                     *           "type": "Noted",
                     *           "timestamp": "2026-11-24T14:11:40.271023Z",
                     *           "data": "paid 42",
                     *           "metadata": null
                     *         }
                     *       ]
                     *     }
                     */
                    "application/json": components["schemas"]["TagPage"];
                };
            };
        };
    };
    findEvents: {
        parameters: {
            query: {
                /**
                 * @description Only events with this label. It is required, and may be given several times.
                 * @example [
                 *       "customer:7"
                 *     ]
                 */
                label: string[];
                /** @description Only events of streams with this `{tag}`. */
                tag?: string;
                /** @description The `next_from` of the previous page, whose other parameters must be the same. */
                from?: string;
                /** @description The maximum number of events, capped at `limits.read_events_max`. */
                limit?: number;
                /** @description The order of the page. */
                direction?: "forward" | "backward";
                /** @description No events before this time. */
                since?: string;
                /** @description No events after this time. */
                until?: string;
                /** @description Only events of this type; may be given several times. */
                type?: string[];
                /** @description No events of this type; may be given several times. */
                not_type?: string[];
                /** @description `linearizable` sees every append acknowledged before the read; `local` reads from any replica and may be slightly stale. */
                consistency?: "linearizable" | "local";
                /** @description The request's timeout: `1500ms`, `2s`, or a number of milliseconds. */
                timeout?: string;
            };
            header?: {
                /** @description Like `timeout`, which takes precedence. */
                "X-Request-Timeout"?: string;
                /** @description The highest value of this header in the responses so far, or the `timestamp` of an event. An append gets a later timestamp. */
                "X-Allsource-Clock"?: string;
            };
            path?: never;
            cookie?: never;
        };
        requestBody?: never;
        responses: {
            /** @description The page. */
            200: {
                headers: {
                    /** @description With CloudEvents: the URL of the next page (`rel="next"`), if there is one. */
                    Link?: string;
                    /** @description The highest timestamp in the request and the response, in microseconds since 1970. */
                    "X-Allsource-Clock"?: number;
                    [name: string]: unknown;
                };
                content: {
                    "application/json": components["schemas"]["FoundEvents"];
                };
            };
        };
    };
    eraseByLabel: {
        parameters: {
            query?: {
                /** @description The request's timeout: `1500ms`, `2s`, or a number of milliseconds. */
                timeout?: string;
            };
            header?: {
                /** @description Like `timeout`, which takes precedence. */
                "X-Request-Timeout"?: string;
                /** @description The highest value of this header in the responses so far, or the `timestamp` of an event. An append gets a later timestamp. */
                "X-Allsource-Clock"?: string;
                /** @description A synonym of `Idempotency-Key`. */
                "X-Allsource-Request-Key"?: string;
                /** @description A unique value, such as a UUID. It makes a second copy of this request harmless. */
                "Idempotency-Key"?: string;
            };
            path?: never;
            cookie?: never;
        };
        requestBody: {
            content: {
                /**
                 * @example {
                 *       "labels": [
                 *         "customer:7"
                 *       ],
                 *       "dry_run": true
                 *     }
                 */
                "application/json": components["schemas"]["EraseByLabel"];
            };
        };
        responses: {
            /** @description The erasures are committed, unless this was a dry run. */
            200: {
                headers: {
                    /** @description The highest timestamp in the request and the response, in microseconds since 1970. */
                    "X-Allsource-Clock"?: number;
                    [name: string]: unknown;
                };
                content: {
                    "application/json": components["schemas"]["ErasedByLabel"];
                };
            };
        };
    };
    readLog: {
        parameters: {
            query?: {
                /** @description The `next_from` of the previous page, or the cursor of a subscription to all partitions. */
                from?: string;
                /** @description The maximum number of events, capped at `limits.read_events_max`. */
                limit?: number;
                /** @description The order of the page. */
                direction?: "forward" | "backward";
                /** @description Only events of streams whose ids have this prefix; may be given several times. */
                prefix?: string[];
                /** @description No events before this time. */
                since?: string;
                /** @description No events after this time. */
                until?: string;
                /** @description Only events of this type; may be given several times. */
                type?: string[];
                /** @description No events of this type; may be given several times. */
                not_type?: string[];
                /** @description The request's timeout: `1500ms`, `2s`, or a number of milliseconds. */
                timeout?: string;
            };
            header?: {
                /** @description Like `timeout`, which takes precedence. */
                "X-Request-Timeout"?: string;
                /** @description The highest value of this header in the responses so far, or the `timestamp` of an event. An append gets a later timestamp. */
                "X-Allsource-Clock"?: string;
            };
            path?: never;
            cookie?: never;
        };
        requestBody?: never;
        responses: {
            /** @description The page. */
            200: {
                headers: {
                    /** @description With CloudEvents: the URL of the next page (`rel="next"`), if there is one. */
                    Link?: string;
                    /** @description The highest timestamp in the request and the response, in microseconds since 1970. */
                    "X-Allsource-Clock"?: number;
                    [name: string]: unknown;
                };
                content: {
                    "application/json": components["schemas"]["LogPage"];
                };
            };
        };
    };
    listStreamTimers: {
        parameters: {
            query?: {
                /** @description The name, if the path has `-` in its place. A path cannot carry the names `.` and `..`. */
                id?: string;
                /** @description `linearizable` sees every append acknowledged before the read; `local` reads from any replica and may be slightly stale. */
                consistency?: "linearizable" | "local";
                /** @description With `local`: the consistency token of an append that the read must see. */
                token?: string;
                /** @description The request's timeout: `1500ms`, `2s`, or a number of milliseconds. */
                timeout?: string;
            };
            header?: {
                /** @description Like `timeout`, which takes precedence. */
                "X-Request-Timeout"?: string;
            };
            path: {
                /**
                 * @description The stream's id, percent-encoded.
                 * @example order-1
                 */
                stream: string;
            };
            cookie?: never;
        };
        requestBody?: never;
        responses: {
            /** @description The stream's pending timers. */
            200: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/json": components["schemas"]["TimersOfStream"];
                };
            };
        };
    };
    subscribe: {
        parameters: {
            query?: {
                /** @description Only events of this stream. */
                stream?: string;
                /** @description Only events of the streams with this `{tag}`. */
                tag?: string;
                /** @description Only events of this partition. */
                partition?: number;
                /** @description Only events of streams whose ids have this prefix; may be given several times. */
                prefix?: string[];
                /** @description Only events of this type; may be given several times. */
                type?: string[];
                /** @description No events of this type; may be given several times. */
                not_type?: string[];
                /** @description Where to start. */
                from?: string;
                /** @description Start after this cursor. */
                after?: string;
                /** @description For a WebSocket: how many events may be sent before the client grants more. Unlimited by default. */
                grant?: number;
                /** @description At deleted events: `skip` sends a `deleted` message, and `raise` ends the subscription. */
                on_deleted?: "skip" | "raise";
                /** @description Also send each truncation, deletion and erasure as an event. Not with `stream` or `tag`. */
                notices?: boolean;
                /** @description Merge the partitions, so that every cause comes before its effects. */
                ordered?: boolean;
                /** @description Accepted and ignored. */
                timeout?: string;
            };
            header?: {
                /** @description Like `after`, and takes precedence over it. */
                "Last-Event-ID"?: string;
            };
            path?: never;
            cookie?: never;
        };
        requestBody?: never;
        responses: {
            /** @description Server-Sent Events: `event` (its data is an event as in a page), `deleted` with a count, `caught-up`, `waiting` with the partitions that hold up an ordered subscription, and `end` with an error. Each `id` is a cursor. */
            200: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "text/event-stream": string;
                };
            };
        };
    };
    getGroup: {
        parameters: {
            query?: {
                /** @description The name, if the path has `-` in its place. A path cannot carry the names `.` and `..`. */
                id?: string;
                /** @description `linearizable` sees every append acknowledged before the read; `local` reads from any replica and may be slightly stale. */
                consistency?: "linearizable" | "local";
                /** @description The request's timeout: `1500ms`, `2s`, or a number of milliseconds. */
                timeout?: string;
            };
            header?: {
                /** @description Like `timeout`, which takes precedence. */
                "X-Request-Timeout"?: string;
            };
            path: {
                /**
                 * @description The group's name, percent-encoded.
                 * @example billing
                 */
                name: string;
            };
            cookie?: never;
        };
        requestBody?: never;
        responses: {
            /** @description The group. */
            200: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/json": components["schemas"]["GroupDetails"];
                };
            };
        };
    };
    waitForGroup: {
        parameters: {
            query?: {
                /** @description The name, if the path has `-` in its place. A path cannot carry the names `.` and `..`. */
                id?: string;
                /** @description How long to wait for the group. */
                wait?: string;
                /** @description The request's timeout: `1500ms`, `2s`, or a number of milliseconds. */
                timeout?: string;
            };
            header?: {
                /** @description Like `timeout`, which takes precedence. */
                "X-Request-Timeout"?: string;
                /** @description A synonym of `Idempotency-Key`. */
                "X-Allsource-Request-Key"?: string;
                /** @description A unique value, such as a UUID. It makes a second copy of this request harmless. */
                "Idempotency-Key"?: string;
            };
            path: {
                /**
                 * @description The group's name, percent-encoded.
                 * @example billing
                 */
                name: string;
            };
            cookie?: never;
        };
        requestBody: {
            content: {
                /**
                 * @example {
                 *       "partition": 8,
                 *       "first_position": 1,
                 *       "last_position": 2,
                 *       "token": "8:4"
                 *     }
                 */
                "application/json": components["schemas"]["AwaitedAppend"];
            };
        };
        responses: {
            /** @description The group has handled the append. */
            200: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/json": components["schemas"]["Handled"];
                };
            };
        };
    };
    joinGroup: {
        parameters: {
            query?: {
                /** @description The name, if the path has `-` in its place. A path cannot carry the names `.` and `..`. */
                id?: string;
                /** @description The request's timeout: `1500ms`, `2s`, or a number of milliseconds. */
                timeout?: string;
            };
            header?: {
                /** @description Like `timeout`, which takes precedence. */
                "X-Request-Timeout"?: string;
                /** @description A synonym of `Idempotency-Key`. */
                "X-Allsource-Request-Key"?: string;
                /** @description A unique value, such as a UUID. It makes a second copy of this request harmless. */
                "Idempotency-Key"?: string;
            };
            path: {
                /**
                 * @description The group's name, percent-encoded.
                 * @example billing
                 */
                name: string;
            };
            cookie?: never;
        };
        requestBody: {
            content: {
                /**
                 * @example {
                 *       "prefixes": [
                 *         "order-"
                 *       ],
                 *       "poison": "park"
                 *     }
                 */
                "application/json": components["schemas"]["JoinGroup"];
            };
        };
        responses: {
            /** @description The member has started. */
            201: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/json": components["schemas"]["MemberLease"];
                };
            };
        };
    };
    fetchBatch: {
        parameters: {
            query?: {
                /** @description The name, if the path has `-` in its place. A path cannot carry the names `.` and `..`. */
                id?: string;
                /** @description The request's timeout: `1500ms`, `2s`, or a number of milliseconds. */
                timeout?: string;
                /** @description How long to wait for events. */
                wait?: string;
            };
            header?: {
                /** @description Like `timeout`, which takes precedence. */
                "X-Request-Timeout"?: string;
                /** @description The highest value of this header in the responses so far, or the `timestamp` of an event. An append gets a later timestamp. */
                "X-Allsource-Clock"?: string;
                /** @description A synonym of `Idempotency-Key`. */
                "X-Allsource-Request-Key"?: string;
                /** @description A unique value, such as a UUID. It makes a second copy of this request harmless. */
                "Idempotency-Key"?: string;
            };
            path: {
                /**
                 * @description The group's name, percent-encoded.
                 * @example billing
                 */
                name: string;
                /**
                 * @description The member's name.
                 * @example n1-http-5be0c1d2a4f7e93b6a08c47d
                 */
                member: string;
            };
            cookie?: never;
        };
        requestBody?: never;
        responses: {
            /** @description A batch, or none if no events arrived in time. */
            200: {
                headers: {
                    /** @description The highest timestamp in the request and the response, in microseconds since 1970. */
                    "X-Allsource-Clock"?: number;
                    [name: string]: unknown;
                };
                content: {
                    "application/json": components["schemas"]["FetchedBatch"];
                };
            };
        };
    };
    acknowledgeBatch: {
        parameters: {
            query?: {
                /** @description The name, if the path has `-` in its place. A path cannot carry the names `.` and `..`. */
                id?: string;
                /** @description The request's timeout: `1500ms`, `2s`, or a number of milliseconds. */
                timeout?: string;
            };
            header?: {
                /** @description Like `timeout`, which takes precedence. */
                "X-Request-Timeout"?: string;
                /** @description A synonym of `Idempotency-Key`. */
                "X-Allsource-Request-Key"?: string;
                /** @description A unique value, such as a UUID. It makes a second copy of this request harmless. */
                "Idempotency-Key"?: string;
            };
            path: {
                /**
                 * @description The group's name, percent-encoded.
                 * @example billing
                 */
                name: string;
                /**
                 * @description The member's name.
                 * @example n1-http-5be0c1d2a4f7e93b6a08c47d
                 */
                member: string;
            };
            cookie?: never;
        };
        requestBody: {
            content: {
                /**
                 * @example {
                 *       "batch": 1
                 *     }
                 */
                "application/json": components["schemas"]["CurrentBatch"];
            };
        };
        responses: {
            /** @description The events are handled. */
            200: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/json": components["schemas"]["MemberLease"];
                };
            };
        };
    };
    retryBatch: {
        parameters: {
            query?: {
                /** @description The name, if the path has `-` in its place. A path cannot carry the names `.` and `..`. */
                id?: string;
                /** @description The request's timeout: `1500ms`, `2s`, or a number of milliseconds. */
                timeout?: string;
            };
            header?: {
                /** @description Like `timeout`, which takes precedence. */
                "X-Request-Timeout"?: string;
                /** @description A synonym of `Idempotency-Key`. */
                "X-Allsource-Request-Key"?: string;
                /** @description A unique value, such as a UUID. It makes a second copy of this request harmless. */
                "Idempotency-Key"?: string;
            };
            path: {
                /**
                 * @description The group's name, percent-encoded.
                 * @example billing
                 */
                name: string;
                /**
                 * @description The member's name.
                 * @example n1-http-5be0c1d2a4f7e93b6a08c47d
                 */
                member: string;
            };
            cookie?: never;
        };
        requestBody: {
            content: {
                /**
                 * @example {
                 *       "batch": 1
                 *     }
                 */
                "application/json": components["schemas"]["FailedBatch"];
            };
        };
        responses: {
            /** @description The failure is counted. */
            200: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/json": components["schemas"]["MemberLease"];
                };
            };
        };
    };
    parkBatch: {
        parameters: {
            query?: {
                /** @description The name, if the path has `-` in its place. A path cannot carry the names `.` and `..`. */
                id?: string;
                /** @description The request's timeout: `1500ms`, `2s`, or a number of milliseconds. */
                timeout?: string;
            };
            header?: {
                /** @description Like `timeout`, which takes precedence. */
                "X-Request-Timeout"?: string;
                /** @description A synonym of `Idempotency-Key`. */
                "X-Allsource-Request-Key"?: string;
                /** @description A unique value, such as a UUID. It makes a second copy of this request harmless. */
                "Idempotency-Key"?: string;
            };
            path: {
                /**
                 * @description The group's name, percent-encoded.
                 * @example billing
                 */
                name: string;
                /**
                 * @description The member's name.
                 * @example n1-http-5be0c1d2a4f7e93b6a08c47d
                 */
                member: string;
            };
            cookie?: never;
        };
        requestBody: {
            content: {
                /**
                 * @example {
                 *       "batch": 1
                 *     }
                 */
                "application/json": components["schemas"]["FailedBatch"];
            };
        };
        responses: {
            /** @description The member will park the events. */
            200: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/json": components["schemas"]["MemberLease"];
                };
            };
        };
    };
    renewLease: {
        parameters: {
            query?: {
                /** @description The name, if the path has `-` in its place. A path cannot carry the names `.` and `..`. */
                id?: string;
                /** @description The request's timeout: `1500ms`, `2s`, or a number of milliseconds. */
                timeout?: string;
            };
            header?: {
                /** @description Like `timeout`, which takes precedence. */
                "X-Request-Timeout"?: string;
                /** @description A synonym of `Idempotency-Key`. */
                "X-Allsource-Request-Key"?: string;
                /** @description A unique value, such as a UUID. It makes a second copy of this request harmless. */
                "Idempotency-Key"?: string;
            };
            path: {
                /**
                 * @description The group's name, percent-encoded.
                 * @example billing
                 */
                name: string;
                /**
                 * @description The member's name.
                 * @example n1-http-5be0c1d2a4f7e93b6a08c47d
                 */
                member: string;
            };
            cookie?: never;
        };
        requestBody: {
            content: {
                /**
                 * @example {
                 *       "batch": 1
                 *     }
                 */
                "application/json": components["schemas"]["CurrentBatch"];
            };
        };
        responses: {
            /** @description The batch is still this member's. */
            200: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/json": components["schemas"]["MemberLease"];
                };
            };
        };
    };
    leaveGroup: {
        parameters: {
            query?: {
                /** @description The name, if the path has `-` in its place. A path cannot carry the names `.` and `..`. */
                id?: string;
                /** @description The request's timeout: `1500ms`, `2s`, or a number of milliseconds. */
                timeout?: string;
            };
            header?: {
                /** @description Like `timeout`, which takes precedence. */
                "X-Request-Timeout"?: string;
                /** @description A synonym of `Idempotency-Key`. */
                "X-Allsource-Request-Key"?: string;
                /** @description A unique value, such as a UUID. It makes a second copy of this request harmless. */
                "Idempotency-Key"?: string;
            };
            path: {
                /**
                 * @description The group's name, percent-encoded.
                 * @example billing
                 */
                name: string;
                /**
                 * @description The member's name.
                 * @example n1-http-5be0c1d2a4f7e93b6a08c47d
                 */
                member: string;
            };
            cookie?: never;
        };
        requestBody?: never;
        responses: {
            /** @description The member has left. */
            200: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/json": components["schemas"]["MemberLease"];
                };
            };
        };
    };
    isReady: {
        parameters: {
            query?: {
                /** @description Whether it is enough that the node can serve some partitions. */
                partial?: boolean;
            };
            header?: never;
            path?: never;
            cookie?: never;
        };
        requestBody?: never;
        responses: {
            /** @description The node is ready. */
            200: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    /**
                     * @example {
                     *       "status": "ready"
                     *     }
                     */
                    "application/json": components["schemas"]["Health"];
                };
            };
        };
    };
}
