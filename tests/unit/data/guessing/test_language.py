import pytest

from lmray.data.guessing.language import is_english

SENTENCES = ["I have not received my card yet.", "Why was I charged a fee at the café?", "Top-up failed twice today"]
TERSE = ["wifi down", "card lost", "reset password", "invoice 4711 wrong", "VPN", "printer jam", "refund please"]
GERMAN = ["Ich habe meine Karte noch nicht erhalten.", "Was soll ich also in so einem Fall tun?", "Karte verloren"]
SPANISH = ["No me ha llegado la tarjeta a casa.", "Me han cobrado dos veces por un error", "tarjeta perdida"]
DUTCH = ["Mijn kaart is nog niet aangekomen, wat moet ik doen?", "Het was een fout in de app"]
JAPANESE = ["カードがまだ届きません。", "ATMでerrorが出ました", "The VPN に接続できません"]


@pytest.mark.parametrize("texts", [SENTENCES, TERSE, SENTENCES * 5 + JAPANESE[:1]])
def test_english_is_recognized_in_sentences_and_in_terse_tickets(texts):
    assert is_english(texts)


@pytest.mark.parametrize("texts", [GERMAN, SPANISH, DUTCH, JAPANESE, SENTENCES + GERMAN, SENTENCES * 3 + JAPANESE])
def test_other_languages_and_mixtures_are_not_english(texts):
    assert not is_english(texts)
