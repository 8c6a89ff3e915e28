package scenarios

// The format of the file of scenarios. Unknown members are refused when it is read.

import (
	"encoding/hex"
	"encoding/json/jsontext"
	"encoding/json/v2"
	"strings"
)

type scenario struct {
	Name   string            `json:"name"`
	Lossy  bool              `json:"lossy"`
	Except map[string]string `json:"except"`
	Steps  []step            `json:"steps"`
}

// step has the members of all kinds of steps.
type step struct {
	Do       string `json:"do"`
	Error    string `json:"error"`
	Save     string `json:"save"`
	Absolute bool   `json:"absolute"`

	Key        *data       `json:"key"`
	Name       *data       `json:"name"`
	Prefix     *data       `json:"prefix"`
	Start      *data       `json:"start"`
	End        *data       `json:"end"`
	Value      *data       `json:"value"`
	Writes     [][2]*data  `json:"writes"`
	Conditions []condition `json:"conditions"`
	Keys       []*data     `json:"keys"`
	At         string      `json:"at"`
	SQL        string      `json:"sql"`
	Parameters []any       `json:"parameters"`
	Kinds      []string    `json:"kinds"`
	By         int64       `json:"by,string"`
	TTLMs      int         `json:"ttl_ms"`
	TimeoutMs  int         `json:"timeout_ms"`
	IfAbsent   bool        `json:"if_absent"`
	IfVersion  string      `json:"if_version"`
	Limit      int         `json:"limit"`
	Reverse    bool        `json:"reverse"`
	AfterKey   *data       `json:"after_key"`
	KeysOnly   bool        `json:"keys_only"`
	After      string      `json:"after"`
	Previous   bool        `json:"previous"`
	Isolation  string      `json:"isolation"`
	Handle     string      `json:"handle"`
	Guard      string      `json:"guard"`
	Answers    int         `json:"answers"`
	Requests   int         `json:"requests"`
	Of         *string     `json:"of"`
	Shared     []string    `json:"shared"`

	Runs     [][]step `json:"runs"`
	Branches [][]step `json:"branches"`
	Steps    []step   `json:"steps"`

	Version  string           `json:"version"`
	Expires  *bool            `json:"expires"`
	Entries  [][2]*data       `json:"entries"`
	Values   []*data          `json:"values"`
	Rows     []map[string]any `json:"rows"`
	Count    uint64           `json:"count"`
	Changes  []change         `json:"changes"`
	Acquired bool             `json:"acquired"`
}

type condition struct {
	Key     *data  `json:"key"`
	Version string `json:"version"`
	Value   *data  `json:"value"`
	Exists  bool   `json:"exists"`
}

type change struct {
	Kind    string `json:"kind"`
	Key     *data  `json:"key"`
	Value   *data  `json:"value"`
	Version string `json:"version"`
	// Nil is not checked, and null is a key that did not exist.
	Previous jsontext.Value `json:"previous"`
}

// data is a key or a value. Nil is no value.
type data string

func (d *data) UnmarshalJSON(text []byte) error {
	if text[0] == '"' {
		return decode(text, (*string)(d))
	}
	form := struct {
		Hex   string `json:"hex"`
		Times int    `json:"times"`
	}{Times: 1}
	if err := decode(text, &form); err != nil {
		return err
	}
	bytes, err := hex.DecodeString(form.Hex)
	*d = data(strings.Repeat(string(bytes), form.Times))
	return err
}

func decode(text []byte, value any) error {
	return json.Unmarshal(text, value, json.RejectUnknownMembers(true))
}
