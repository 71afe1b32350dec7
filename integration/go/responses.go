// Calls routes of every kind through the generated client, and fails if a response does not fit its type.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"log"
	"os"
	"reflect"

	"example.com/shop/allsource"
)

// decoded returns the response, if the client has decoded its body as a success.
func decoded[R any](response *R, err error) *R {
	if err != nil {
		log.Fatalf("%T: %v", response, err)
	}
	fields := reflect.ValueOf(*response)
	for _, name := range []string{"JSON200", "JSON201"} {
		if body := fields.FieldByName(name); body.IsValid() && !body.IsNil() {
			return response
		}
	}
	log.Fatalf("%T: %s", response, fields.FieldByName("Body").Bytes())
	return nil
}

func main() {
	ctx := context.Background()
	client, err := allsource.NewClientWithResponses(os.Args[1])
	if err != nil {
		log.Fatal(err)
	}
	const stream = "{eu}/50% ä?"
	number := json.RawMessage("18446744073709551617")
	decoded(client.AppendToStreamWithResponse(ctx, stream, nil, allsource.AppendToStream{
		Events: &[]allsource.NewEvent{{Type: "Counted", Data: number, Metadata: number}},
		Labels: &[]string{"a", "b c"},
		Timers: &[]allsource.NewTimer{
			{Name: "later", DelayMs: new(int64(1 << 33)), Event: allsource.NewTimerEvent{Type: "Due", Data: number}},
		},
	}))
	event := decoded(client.ReadStreamWithResponse(ctx, stream, nil)).JSON200.Events[0]
	fmt.Println(event.Stream, string(event.Data), string(event.Metadata))
	timer := decoded(client.ListStreamTimersWithResponse(ctx, stream, nil)).JSON200.Timers[0]
	fmt.Println(timer.Name, string(timer.Event.Data))
	found := decoded(client.FindEventsWithResponse(ctx, &allsource.FindEventsParams{Label: []string{"a", "b c"}}))
	fmt.Println("found", len(found.JSON200.Events))

	filter := allsource.JoinGroup{Types: &[]string{"Counted"}}
	member := decoded(client.JoinGroupWithResponse(ctx, "billing", nil, filter)).JSON201.Member
	var batch allsource.FetchedBatch
	for batch.Batch == nil {
		batch = *decoded(client.FetchBatchWithResponse(ctx, "billing", member, nil)).JSON200
	}
	fmt.Println("fetched", string(batch.Events[0].Data))
	decoded(client.AcknowledgeBatchWithResponse(ctx, "billing", member, nil, allsource.CurrentBatch{Batch: *batch.Batch}))
	decoded(client.LeaveGroupWithResponse(ctx, "billing", member, nil))
	group := decoded(client.GetGroupWithResponse(ctx, "billing", nil)).JSON200
	fmt.Println("acknowledged", group.Partitions[event.Partition].Position >= event.Position)

	decoded(client.DescribeStreamWithResponse(ctx, stream, nil))
	decoded(client.ListStreamsWithResponse(ctx, nil))
	decoded(client.ReadTagWithResponse(ctx, "eu", nil))
	decoded(client.ReadPartitionWithResponse(ctx, event.Partition, nil))
	decoded(client.ReadLogWithResponse(ctx, nil))
	decoded(client.FindEventIdWithResponse(ctx, event.Id, nil))
	decoded(client.ListGroupsWithResponse(ctx, nil))
	decoded(client.GetRetentionWithResponse(ctx, nil))
	decoded(client.DescribeCallerWithResponse(ctx, nil))
	decoded(client.ReadClusterMapWithResponse(ctx, nil))
	decoded(client.DescribeClusterWithResponse(ctx, nil))
}
