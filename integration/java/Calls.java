// Calls routes of every kind through a client that openapi-generator has made with its default options.
// It compiles with both libraries. `Library` has what differs between them.

import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Method;
import java.math.BigDecimal;
import java.time.OffsetDateTime;
import java.util.*;
import org.openapitools.client.ApiException;
import org.openapitools.client.api.DefaultApi;
import org.openapitools.client.model.*;

public class Calls {
    static final String STREAM = "{eu}/50% ä?+";
    static final long LARGE = (1L << 53) + 1;
    static DefaultApi api;

    /** Passes the arguments in order, and a map's entries by name. All other parameters are null. */
    @SuppressWarnings("unchecked")
    static <T> T call(String name, Object... given) throws Exception {
        Method method = Arrays.stream(DefaultApi.class.getMethods())
            .filter(one -> one.getName().equals(name))
            .min(Comparator.comparing(Method::getParameterCount)).orElseThrow();
        List<String> names = Arrays.stream(method.getParameters()).map(one -> one.getName()).toList();
        Object[] arguments = new Object[names.size()];
        for (int i = 0; i < given.length; i++) {
            if (given[i] instanceof Map<?, ?> named) named.forEach((key, value) -> arguments[names.indexOf(key)] = value);
            else arguments[i] = given[i];
        }
        try {
            return (T) method.invoke(api, arguments);
        } catch (InvocationTargetException error) {
            throw (Exception) error.getCause();
        }
    }

    static void expectConflict(String name, Object... given) throws Exception {
        try {
            call(name, given);
        } catch (ApiException error) {
            if (error.getCode() != 409) throw error;
            Error409 conflict = Library.parse(error.getResponseBody(), Error409.class);
            IO.println(conflict.getError() + " " + conflict.getExpected().getActualInstance() + " " + conflict.getActual());
        }
    }

    static List<StoredEvent> read() throws Exception {
        return Calls.<StreamPage>call("readStream", STREAM).getEvents();
    }

    static AppendToStream one(NewEvent event) {
        return new AppendToStream().addEventsItem(event.id(UUID.randomUUID()));
    }

    static void append() throws Exception {
        NewTimerEvent due = new NewTimerEvent().type("Due").data(LARGE);
        call("appendToStream", STREAM, one(new NewEvent().type("Counted").data(Map.of("n", LARGE)).metadata(List.of(Long.MAX_VALUE)))
            .expectedVersion(new AppendToStreamExpectedVersion("no_stream"))
            .labels(List.of("a", "b c"))
            .addTimersItem(new NewTimer().name("later").delayMs(1e10).event(due)));
        call("appendToStream", STREAM, one(new NewEvent().type("Priced").data(List.of(new BigDecimal("0.10000000000000000001"), "<a=b>"))));
        String text = Base64.getEncoder().encodeToString(new byte[] {0, -1});
        call("appendToStream", STREAM, one(new NewEvent().type("Raw").data(text).encoding(NewEvent.EncodingEnum.BASE64)));
        Map<String, Object> withNull = new HashMap<>();
        withNull.put("none", null);
        call("append", new Append().addStreamsItem(new StreamAppend().stream(STREAM).addEventsItem(new NewEvent().type("Null").data(withNull))));
        for (StoredEvent event : read()) {
            IO.println(event.getVersion() + " " + event.getStream().equals(STREAM) + " " + event.getData() + " " + event.getMetadata() + " " + event.getEncoding());
        }
        expectConflict("appendToStream", STREAM, one(new NewEvent().type("Late").data(1)).expectedVersion(new AppendToStreamExpectedVersion(LARGE)));
        Condition unique = new Condition().addQueryItem(new Match().addLabelsItem("unused"));
        call("appendToStream", "{eu}other", one(new NewEvent().type("Other").data("text")).failIf(unique));
        IO.println("timer " + Calls.<TimersOfStream>call("listStreamTimers", STREAM).getTimers().getFirst().getEvent().getData());
        IO.println("found " + Calls.<FoundEvents>call("findEvents", List.of("a", "b c")).getEvents().size());
    }

    static void consume() throws Exception {
        JoinGroup options = new JoinGroup().prefixes(null).addTypesItem("Counted");
        options.from("2020-01-01T00:00:00Z").leaseMs(120_000L);
        String member = Calls.<MemberLease>call("joinGroup", "billing", options).getMember();
        FetchedBatch batch;
        do batch = call("fetchBatch", "billing", member);
        while (batch.getBatch() == null);
        StoredEvent event = batch.getEvents().getFirst();
        call("acknowledgeBatch", "billing", member, new CurrentBatch().batch(batch.getBatch()));
        call("getGroup", "billing");
        call("leaveGroup", "billing", member);
        GroupDetails group = call("getGroup", "billing");
        long position = group.getPartitions().get(event.getPartition().intValue()).getPosition();
        IO.println("fetched " + event.getData() + " " + (position >= event.getPosition()));
    }

    static void describe() throws Exception {
        StoredEvent event = read().getFirst();
        call("readStream", STREAM, Map.of("asOf", OffsetDateTime.parse("2100-01-01T00:00:00+02:00"), "xAllsourceClock", "1"));
        call("readTag", "eu");
        call("readPartition", event.getPartition());
        call("findEventId", event.getId());
        call("describeStream", STREAM);
        call("listStreamGroups", STREAM);
        call("listParkedEvents", "billing");
        for (String name : List.of(
            "listStreams", "readLog", "listGroups", "listTimers", "getRetention", "describeCaller", "readClusterMap",
            "describeCluster", "readClusterActivity", "isLive", "isReady", "readMetrics", "index"
        )) call(name);
    }

    static void delete() throws Exception {
        call("eraseEvents", STREAM, new Erase().addVersionsItem(1L));
        IO.println("erased " + read().getFirst().getErased());
        call("eraseEvents", STREAM, new Erase().versions(null));
        IO.println("all erased " + read().get(3).getErased());
        call("truncateStream", STREAM, new Truncate().before(2L));
        expectConflict("deleteStream", STREAM, Map.of("expectedVersion", LARGE));
        call("deleteStream", STREAM, Map.of("expectedVersion", 4L));
        call("deleteStream", "{eu}other", Map.of("expectedVersion", "exists"));
        IO.println("left " + Calls.<StreamList>call("listStreams", Map.of("prefix", "{eu}")).getStreams().size());
    }

    void main(String[] arguments) throws Exception {
        api = Library.connect(arguments[0]);
        append();
        consume();
        describe();
        delete();
        System.exit(0); // OkHttp's threads would keep the process for a minute
    }
}
