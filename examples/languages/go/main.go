package main

import (
	"context"
	"crypto/rand"
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"time"
)

// retrying adds the token, and retries after network errors and overload. All requests below are safe to retry.
type retrying struct{}

func (retrying) Do(request *http.Request) (*http.Response, error) {
	request.Header.Set("Authorization", "Bearer "+os.Getenv("API_TOKEN"))
	for ; ; time.Sleep(time.Second) {
		request.Body, _ = request.GetBody()
		response, err := http.DefaultClient.Do(request)
		if err != nil {
			log.Print(err)
			continue
		}
		if response.StatusCode == http.StatusOK {
			return response, nil
		}
		problem, _ := io.ReadAll(response.Body)
		response.Body.Close()
		if response.StatusCode < 500 && response.StatusCode != http.StatusTooManyRequests {
			return nil, fmt.Errorf("%s", problem)
		}
		log.Printf("%s", problem)
	}
}

func must[T any](result T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return result
}

func main() {
	ctx := context.Background()
	api := must(NewClientWithResponses(os.Getenv("API_URL"), WithHTTPClient(retrying{})))
	must(api.DeclareRouteWithResponse(ctx, "shared", "shop", "totals", RouteDeclaration{Schema: "int"}))
	must(api.DeclareRouteWithResponse(ctx, "shared", "shop", "decisions", RouteDeclaration{Schema: "str"}))
	fmt.Println("waiting for totals")

	producer, sequence, wait := rand.Text(), int64(1), float32(20)
	for {
		fetched := must(api.FetchWithResponse(ctx, "shared", "shop", "totals", "decisions", FetchRequest{Wait: &wait}))
		batch := PublishRequest{Producer: &producer, Sequence: &sequence}
		var receipts []string
		for _, delivery := range fetched.JSON200.Deliveries {
			total, decision := delivery.Event, "approve"
			if total.Value.(float64) > 10_000 {
				decision = "review"
			}
			batch.Events = append(batch.Events, NewEvent{
				Value: decision, Parents: &[]string{total.Id},
				Key: total.Key, Time: &total.Time, Taints: &total.Taints, Labels: total.Labels, Traceparent: &total.Traceparent,
			})
			receipts = append(receipts, delivery.Receipt)
		}
		if len(receipts) == 0 {
			continue
		}
		must(api.PublishWithResponse(ctx, "shared", "shop", "decisions", nil, batch))
		sequence += int64(len(batch.Events))
		must(api.AckWithResponse(ctx, "shared", "shop", "totals", "decisions", AckRequest{Receipts: receipts}))
		for _, event := range batch.Events {
			fmt.Println(event.Value)
		}
	}
}
