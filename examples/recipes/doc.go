// Package recipes has the code that the manual shows for keys, transactions and timers. Copy from it; it exports nothing.
//
// Its tests run each recipe on PostgreSQL. A block of the manual names its source file in a comment, and
// TestRecipesAreExcerptsOfTestedCode in tests/meta keeps the two equal.
package recipes
