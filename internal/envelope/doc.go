// Package envelope owns the metadata fields of this module, and the form in which a message is stored in a table.
// Publishers, subscribers, the executor and the tables all use it, so that they agree on how far each field travels.
//
// The module's metadata belongs to one message. Handlers often build an output with msg.Copy(). If that output
// inherited the input's publish time, a consumer with a retention could find it too old. If it inherited the producer's
// number, it would be dropped as a replay. So [ForHandler] gives the handler a copy without those fields. The copy
// keeps the partition key, and has a mark by which [ForOutput] recognizes copies of it. Nobody can tell whether the
// handler meant a copied partition key, so that key is only a fallback.
//
// [EncodeMessage] and [DecodeMessage] return every byte of a message, including a UUID or metadata that is not UTF-8,
// and the difference between a nil payload and an empty one. What they store is part of format 6, and every release of
// that format reads it, so the form must not change.
package envelope
