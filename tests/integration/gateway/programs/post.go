// Posts each argument to the address in the first one, with the defaults of Go's client.
package main

import (
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"strings"
)

func main() {
	for _, body := range os.Args[2:] {
		// A reader of unknown length, which Go sends in chunks.
		request, err := http.NewRequest("POST", os.Args[1], io.NopCloser(strings.NewReader(body)))
		if err != nil {
			log.Fatal(err)
		}
		answer, err := http.DefaultClient.Do(request)
		if err != nil {
			log.Fatal(err)
		}
		io.Copy(os.Stdout, answer.Body)
		answer.Body.Close()
		fmt.Println()
	}
}
