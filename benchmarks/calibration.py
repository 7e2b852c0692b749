"""What fitting a temperature does to simulated decision models, by their labels, validation rows and confidence.

Each row has true probabilities, from which its label is drawn. A model's logits are the true ones times a factor. The
error is the mean gap between a confidence and the true probability of that choice, on new rows that fitted nothing.
"""

from __future__ import annotations

import argparse
from itertools import product

import numpy as np
from scipy.special import softmax

from lmray.evaluate.decisions import fit_temperature

FACTORS = {"calibrated": 1.0, "overconfident": 2.0, "underconfident": 0.5}
TASKS = ((2, 3.0), (10, 10.0), (10, 3.0), (77, 10.0))
"""The number of labels, and the lead of one label's logit, which sets the accuracy."""
ROW_COUNTS = (10, 24, 100, 1000)
NUM_NEW_ROWS = 2000


def draw_logits(generator: np.random.Generator, num_rows: int, num_labels: int, lead: float) -> np.ndarray:
    logits = generator.normal(scale=3.0, size=(num_rows, num_labels))
    logits[:, 0] += lead
    return logits


def compute_confidences(logits: np.ndarray) -> np.ndarray:
    return softmax(logits, axis=1).max(axis=1)


def main() -> None:
    parser = argparse.ArgumentParser(prog="lmray bench calibration", description=__doc__)
    parser.add_argument("--quick", action="store_true", help="smoke test: 2 validation sets for a cell, not 100")
    num_repeats = 2 if parser.parse_args().quick else 100
    generator = np.random.default_rng(0)

    print("The mean error after fitting, with its 90th percentile in brackets.\n")
    print("| model | labels | accuracy | before |", *(f"{num_rows:,} rows |" for num_rows in ROW_COUNTS))
    print("|---" * (4 + len(ROW_COUNTS)) + "|")
    for (model, factor), (num_labels, lead) in product(FACTORS.items(), TASKS):
        new_logits = draw_logits(np.random.default_rng(1), NUM_NEW_ROWS, num_labels, lead)
        truth = compute_confidences(new_logits)
        before = np.abs(compute_confidences(factor * new_logits) - truth).mean()

        cells = [model, str(num_labels), f"{truth.mean():.2f}", f"{before:.3f}"]
        for num_rows in ROW_COUNTS:
            errors = []
            for _ in range(num_repeats):
                logits = draw_logits(generator, num_rows, num_labels, lead)
                labels = (logits + generator.gumbel(size=logits.shape)).argmax(axis=1)
                temperature = fit_temperature(factor * logits, labels)
                errors.append(np.abs(compute_confidences(factor * new_logits / temperature) - truth).mean())
            cells.append(f"{np.mean(errors):.3f} ({np.quantile(errors, 0.9):.3f})")
        print(f"| {' | '.join(cells)} |")


if __name__ == "__main__":
    main()
