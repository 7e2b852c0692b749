"""The text that a spreadsheet shows for a value."""

from __future__ import annotations

from datetime import date, datetime, time, timedelta

import pytest

from lmray.data.readers.number_formats import format_value

ACCOUNTING = '_("$"* #,##0.00_);_("$"* \\(#,##0.00\\);_("$"* "-"??_);_(@_)'
MOMENT = datetime(2025, 1, 31, 14, 5, 9)


@pytest.mark.parametrize(
    ("value", "code", "shown"),
    [
        (0.1 + 0.2, "General", "0.3"),
        (4006381333931, "General", "4006381333931"),
        (-3.0, "General", "-3"),
        (12, "@", "12"),
        (True, "General", "TRUE"),
        (0.19, "0%", "19%"),
        (0.0725, "0.0%", "7.3%"),
        (1067, "00000", "01067"),
        (2.675, "0.00", "2.68"),
        (2.5, "0", "3"),
        (-0.001, "0.00", "0.00"),
        (0.5, "#.##", ".5"),
        (1234567.891, "#,##0.00", "1,234,567.89"),
        (1234567, '0.0,,"M"', "1.2M"),
        (-1234.5, "$#,##0.00", "-$1,234.50"),
        (1234.5, "#,##0.00\\ [$€-407]", "1,234.50 €"),
        (-1234, "#,##0_);[Red](#,##0)", "(1,234)"),
        (1234.5, ACCOUNTING, "$1,234.50"),
        (-1234.5, ACCOUNTING, "$(1,234.50)"),
        (0, ACCOUNTING, "$-"),
        (" two  words", ACCOUNTING, " two  words"),
        ("7", '"No. "@', "No. 7"),
        (3, 'General" days"', "3 days"),
        (5, '0" a;b"', "5 a;b"),
        (0, '"yes";"yes";"no"', "no"),
        (7, ";;;", ""),
        (5551234, "[<=9999999]###-####;(###) ###-####", "555-1234"),
        (2125551234, "[<=9999999]###-####;(###) ###-####", "(212) 555-1234"),
        (12345, "0.00E+00", "1.23E+04"),
        (0.00099999, "0.0E+00", "1.0E-03"),
        (12345, "##0.0E+0", "12.3E+3"),
        (1.5, "# ?/?", "1 1/2"),
        (0.25, "# ?/8", "2/8"),
        (2, "# ??/??", "2"),
        (MOMENT, "dd.mm.yyyy", "31.01.2025"),
        (MOMENT, "d-mmm-yy", "31-Jan-25"),
        (MOMENT, "[$-409]dddd, mmmm d, yyyy;@", "Friday, January 31, 2025"),
        (MOMENT, "m/d/yyyy h:mm AM/PM", "1/31/2025 2:05 PM"),
        (MOMENT, 'yyyy"年"m"月"d"日"', "2025年1月31日"),
        (MOMENT, "mm:ss", "05:09"),
        (datetime(2025, 1, 31), "mm-dd-yy", "2025-01-31"),
        (date(2025, 1, 31), "[$-407]d. mmmm yyyy", "2025-01-31"),
        (time(9, 30), "hh:mm", "09:30"),
        (time(0, 1, 2, 340_000), "mm:ss.00", "01:02.34"),
        (timedelta(hours=27, minutes=5), "[h]:mm", "27:05"),
    ],
)
def test_a_value_is_shown_by_its_format(value, code, shown):
    assert format_value(value, code) == shown
