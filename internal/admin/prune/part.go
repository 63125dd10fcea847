package prune

// part is a partition, or the whole of a table that has no time partitions.
type part struct {
	oid  uint32
	name string

	// bounds is an SQL condition that restricts a statement on the outbox table to this part.
	bounds string

	state partState

	// listed is the number of its due rows in pg_temp.outbox_listed (see partition_list.go), and
	// proven how many of those may be deleted so far.
	listed, proven int64

	// hasKeptRow means that one of its rows has the fate keep. Unless the partition is dropped after
	// all, its rows then count as kept.
	hasKeptRow bool

	// receipts name the proven rows of a partition that has yet to be dropped.
	receipts receiptSet
}

type partState uint8

const (
	// rowByRow is a part whose proven rows are deleted at once, such as the default partition.
	rowByRow partState = iota

	// ended is a time partition that is dropped as soon as all of its rows are proven.
	ended

	// pinned is a time partition that stays whole, because one of its rows does.
	pinned

	// dropped is a time partition that this run has dropped.
	dropped
)

// isPruning reports whether this run may still delete rows of the part.
func (p *part) isPruning() bool {
	return p.state == rowByRow || p.state == ended
}

func (p *part) isDroppable() bool {
	return p.state == ended && p.proven == p.listed
}

func (p *pruner) hasTimePartitions() bool {
	return p.partitions != nil
}

func (p *pruner) partOf(oid uint32) *part {
	if !p.hasTimePartitions() {
		return p.wholeTable
	}

	return p.partitions[oid]
}

// isFinished reports that no receipt could lead to another deletion.
func (p *pruner) isFinished() bool {
	for _, part := range p.partitions {
		if part.isPruning() && part.proven < part.listed {
			return false
		}
	}

	return p.hasTimePartitions()
}
