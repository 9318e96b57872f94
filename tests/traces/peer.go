// An HTTPS server (serve), or its client with HTTP/1.1 (new, kept, hung) or HTTP/2 (sequential, overlapping).
package main

import (
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"log"
	"net/http"
	"net/http/httptrace"
	"os"
	"sync"
	"time"
)

func answer(w http.ResponseWriter, r *http.Request) {
	delay, _ := time.ParseDuration(r.URL.RawQuery)
	time.Sleep(delay)
	io.WriteString(w, "ok")
}

func call(client *http.Client, delay string) {
	var start time.Time
	trace := &httptrace.ClientTrace{GotConn: func(httptrace.GotConnInfo) { start = time.Now() }}
	ctx := httptrace.WithClientTrace(context.Background(), trace)
	request, _ := http.NewRequestWithContext(ctx, "GET", "https://"+os.Getenv("HOST")+":8000/?"+delay, nil)
	result := "failed"
	if response, err := client.Do(request); err == nil {
		io.Copy(io.Discard, response.Body)
		response.Body.Close()
		result = "ok"
	} else if !os.IsTimeout(err) {
		log.Fatal(err)
	}
	fmt.Println("call", time.Since(start).Microseconds(), result)
}

func main() {
	const pause = 30 * time.Millisecond
	mode := os.Args[1]
	client := &http.Client{Timeout: 2 * time.Second, Transport: &http.Transport{
		TLSClientConfig:   &tls.Config{InsecureSkipVerify: true},
		DisableKeepAlives: mode == "new",
		ForceAttemptHTTP2: mode == "sequential" || mode == "overlapping",
	}}
	defer client.CloseIdleConnections()
	repeat := func(requests int, delay string) {
		for range requests {
			call(client, delay)
			time.Sleep(pause)
		}
	}
	switch mode {
	case "serve":
		log.Fatal(http.ListenAndServeTLS(":8000", "cert.pem", "key.pem", http.HandlerFunc(answer)))
	case "new":
		repeat(8, "100ms")
	case "hung":
		repeat(8, "1h")
	case "kept", "sequential":
		repeat(20, "100ms")
	case "overlapping":
		var calls sync.WaitGroup
		for range 20 {
			calls.Go(func() { call(client, "300ms") })
			time.Sleep(50 * time.Millisecond)
		}
		calls.Wait()
	}
}
